//! Resolves Mosaic server URLs and connects to a server.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, anyhow};
use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{PublicKey, SecretKey};
use tokio::{net::lookup_host, time::timeout};

use super::args::ServerArgs;
use crate::exit::{ExitError, ExitReason, OrExit as _};

/// The default port of the Mosaic protocol.
const DEFAULT_PORT: u16 = 1320;
/// Timeout for connecting to one URL of a Mosaic server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Tries each server URL in order, and returns the first connection that succeeds.
pub(super) async fn connect(
    args: &ServerArgs,
    client_key: Option<&SecretKey>,
) -> Result<MosaicConnection, ExitError> {
    let (urls, server_key) = server_endpoints(args).or_exit(ExitReason::Configuration)?;
    let mut last_error = anyhow!("no server specified");
    for url in &urls {
        let attempt = async {
            let (address, is_tcp) = resolve(url).await?;
            let open = async {
                match is_tcp {
                    true => MosaicConnection::connect_tcp(address, server_key, client_key).await,
                    false => MosaicConnection::connect(address, server_key, client_key).await,
                }
            };
            anyhow::Ok(timeout(CONNECT_TIMEOUT, open).await.context("the connection timed out")??)
        };
        match attempt.await {
            Ok(connection) => return Ok(connection),
            Err(error) => last_error = error.context(format!("cannot connect to {url}")),
        }
    }
    Err(ExitError::new(ExitReason::Remote, last_error))
}

/// Returns the server URLs and public key, from the command line or from a running
/// `heliograph dev`.
fn server_endpoints(args: &ServerArgs) -> anyhow::Result<(Vec<String>, PublicKey)> {
    if let Some(server_key) = args.server_key {
        return Ok((args.server.clone(), server_key));
    }
    let dev = args.context.dev_cluster("--server and --server-key")?;
    let key = dev.mosaic_key.as_ref().and_then(|key| key.parse().ok());
    let key = key.context("the development cluster has no Mosaic key: restart `heliograph dev`")?;
    Ok((dev.urls(|node| &node.mosaic_url), key))
}

/// Resolves a Mosaic URL to a socket address. The flag is `true` for TCP and `false` for QUIC.
async fn resolve(url: &str) -> anyhow::Result<(SocketAddr, bool)> {
    let tcp = url.strip_prefix("mosaictcp://");
    let host = tcp.or_else(|| url.strip_prefix("mosaic://"));
    let host = host.context("the URL must start with mosaic:// or mosaictcp://")?;
    let host = host.trim_end_matches('/');
    let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let host = if has_port { host.to_owned() } else { format!("{host}:{DEFAULT_PORT}") };
    let address = lookup_host(host).await?.next().context("the host name has no address")?;
    Ok((address, tcp.is_some()))
}
