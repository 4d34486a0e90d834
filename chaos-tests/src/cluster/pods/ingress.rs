//! A minimal ingress that accepts plaintext connections and forwards them over TLS to a ready pod.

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

/// A running proxy that forwards client connections to pods, like a Kubernetes ingress. It accepts
/// connections until it is dropped.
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
    /// Starts listening on `listen_ip`. Pods must present a certificate for `host` that is signed
    /// by the certificate authority in `ca_pem`.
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
            unreachable!("`from_ca_pem` always returns `TlsMode::Tls`")
        };
        let name = ServerName::try_from(host.to_owned()).context("invalid host name")?;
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
            // If no pod is ready, the client's connection is closed.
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
            // Ignore forwarding errors. The client and the pod both see their connection close in
            // any case.
            let _result: std::io::Result<_> = forward.await;
        });
    }
}
