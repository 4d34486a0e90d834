//! What clients speak to in front of a Service: it ends their connection, and brings it by TLS to a pod that is ready.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinHandle,
};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};

use super::pod::Endpoints;
use crate::wire::TlsMode;

/// Takes clients in until it is dropped.
#[derive(Debug)]
pub(super) struct Ingress {
    pub(super) address: SocketAddr,
    task: JoinHandle<()>,
}

impl Drop for Ingress {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Ingress {
    /// Begins at this address. Pods have the certificate of `host`, of an authority with this certificate (PEM).
    pub(super) async fn start(
        listen_ip: IpAddr,
        port: u16,
        host: &str,
        ca_pem: &[u8],
        endpoints: &Endpoints,
    ) -> Result<Self> {
        let listener = TcpListener::bind((listen_ip, 0)).await?;
        let address = listener.local_addr()?;
        let TlsMode::Tls(connector) = TlsMode::from_ca_pem(ca_pem)? else {
            unreachable!("who trusts somebody speaks TLS")
        };
        let name = ServerName::try_from(host.to_owned()).context("no name of a host")?;
        let task = tokio::spawn(serve(listener, port, connector, name, endpoints.subscribe()));
        Ok(Self { address, task })
    }
}

async fn serve(
    listener: TcpListener,
    port: u16,
    connector: TlsConnector,
    name: ServerName<'static>,
    endpoints: watch::Receiver<std::collections::BTreeMap<u16, IpAddr>>,
) {
    for round_robin in 0.. {
        let Ok((mut client, _)) = listener.accept().await else { continue };
        let pod = {
            let ready = endpoints.borrow();
            // Who finds no pod is hung up on.
            ready.values().nth(round_robin % ready.len().max(1)).copied()
        };
        let (Some(pod), connector, name) = (pod, connector.clone(), name.clone()) else { continue };
        tokio::spawn(async move {
            let forward = async {
                let pod = TcpStream::connect((pod, port)).await?;
                pod.set_nodelay(true)?;
                client.set_nodelay(true)?;
                let mut pod = connector.connect(name, pod).await?;
                copy_bidirectional(&mut client, &mut pod).await
            };
            // However it ends, both sides see that.
            let _result: std::io::Result<_> = forward.await;
        });
    }
}
