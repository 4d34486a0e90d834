//! Where a Mosaic server is.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, anyhow};
use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{PublicKey, SecretKey};
use tokio::{net::lookup_host, time::timeout};

use super::args::ServerArgs;
use crate::{
    cli::dev,
    exit::{ExitError, ExitReason, OrExit as _},
};

/// The protocol's own port.
const DEFAULT_PORT: u16 = 1320;
/// How long one server may take to let somebody in.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to the first server that answers.
pub(super) async fn connect(
    args: &ServerArgs,
    client_key: Option<&SecretKey>,
) -> Result<MosaicConnection, ExitError> {
    let (urls, server_key) = server_endpoints(args)?;
    let mut last_error = anyhow!("no server was named");
    for url in &urls {
        let attempt = async {
            let (address, is_tcp) = resolve(url).await?;
            let open = async {
                match is_tcp {
                    true => MosaicConnection::connect_tcp(address, server_key, client_key).await,
                    false => MosaicConnection::connect(address, server_key, client_key).await,
                }
            };
            anyhow::Ok(timeout(CONNECT_TIMEOUT, open).await.context("it does not answer")??)
        };
        match attempt.await {
            Ok(connection) => return Ok(connection),
            Err(error) => last_error = error.context(format!("at {url}")),
        }
    }
    Err(ExitError::new(ExitReason::Remote, last_error))
}

/// The servers' addresses, and their key.
fn server_endpoints(args: &ServerArgs) -> Result<(Vec<String>, PublicKey), ExitError> {
    if let Some(server_key) = args.server_key {
        return Ok((args.server.clone(), server_key));
    }
    let dir = &args.data_dir;
    let manifest = dev::read_manifest(dir).or_exit(ExitReason::Configuration)?;
    let endpoints = manifest.and_then(|cluster| {
        let urls = cluster.nodes.into_iter().filter_map(|node| node.mosaic_url).collect();
        Some((urls, cluster.mosaic_key?.parse().ok()?))
    });
    let missing = || {
        anyhow!(
            "no `heliograph dev` that speaks Mosaic runs on {}: start it in another terminal, or name a server with \
             --server and --server-key",
            dir.display()
        )
    };
    endpoints.ok_or_else(missing).or_exit(ExitReason::Configuration)
}

/// Where it is, and whether it is asked by TCP.
async fn resolve(url: &str) -> anyhow::Result<(SocketAddr, bool)> {
    let tcp = url.strip_prefix("mosaictcp://");
    let host = tcp.or_else(|| url.strip_prefix("mosaic://"));
    let host = host.context("it must begin with mosaic:// or mosaictcp://")?;
    let host = host.trim_end_matches('/');
    let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let host = if has_port { host.to_owned() } else { format!("{host}:{DEFAULT_PORT}") };
    let address = lookup_host(host).await?.next().context("it has no address")?;
    Ok((address, tcp.is_some()))
}
