//! `heliograph mosaic bootstrap`: publishes which Mosaic servers a user uses, and looks up such
//! lists and the URLs of servers.
//!
//! The data is stored in the BitTorrent Mainline DHT (distributed hash table). The Mosaic server
//! accesses the DHT for the client.

use std::collections::BTreeSet;

use anyhow::Context as _;
use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{
    Bootstrap, BootstrapKind, Kind, MosaicMessage, PublicKey, ResultCode, SecretKey, ServerRole,
    ServerUsage, parse_server_urls,
};
use serde::Serialize;

use super::{
    REQUEST_TIMEOUT, args::ServerArgs, connect::connect, connect_for_reading, new_draft,
    rejection_error, request, submit,
};
use crate::{
    cli::console::{OutputFormat, outln, print_json, print_result, sanitize},
    clock,
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
};

/// Publishes the list of Mosaic servers that the user uses. The server that this command connects
/// to becomes the first entry.
pub(super) async fn publish_server_list(
    args: &ServerArgs,
    secret_key: &SecretKey,
    roles: &[ServerRole],
) -> Result<(), ExitError> {
    let connection = connect(args, Some(secret_key)).await?;
    let server = connection.server_key();
    let current = dht_lookup(&connection, BootstrapKind::User, secret_key.public_key()).await?;
    let current = current.and_then(|text| ServerUsage::parse_list(&text).ok()).unwrap_or_default();
    let others = current.into_iter().filter(|entry| entry.server != server);
    let roles = roles.iter().copied().collect();
    let servers: Vec<ServerUsage> =
        [ServerUsage { server, roles }].into_iter().chain(others).collect();
    // Each new version of the server list must have a higher sequence number than the last. Use the
    // current time as that number.
    let seq = i64::try_from(clock::now_secs()).unwrap_or(i64::MAX);
    let list = ServerUsage::format_list(&servers);
    let payload = Bootstrap::sign(secret_key, BootstrapKind::User, seq, list).to_payload();
    let record = new_draft(secret_key, Kind::BOOTSTRAP, &[], &payload).sign(secret_key);
    let record =
        record.context("the server list is too long").or_exit(ExitReason::Configuration)?;
    // The server publishes the list to the DHT before it responds, which takes several seconds.
    let outcome = submit(&connection, &record, 3 * REQUEST_TIMEOUT).await?;
    connection.close().await;
    match outcome {
        ResultCode::ACCEPTED => {}
        ResultCode::UNAUTHORIZED => {
            let reason =
                "the server does not host you in all of these roles: select the roles with --roles";
            return Err(exit_error!(Remote, reason));
        }
        ResultCode::DUPLICATE => {
            let reason = "a newer server list is already published: check this machine's clock";
            return Err(exit_error!(Remote, reason));
        }
        outcome => return rejection_error(outcome),
    }
    servers.iter().for_each(|entry| print_server(args.output, entry, &[]));
    Ok(())
}

/// One line of the JSON output of `mosaic lookup`.
#[derive(Serialize)]
#[serde(untagged)]
enum LookupOutput<'a> {
    Url { url: &'a str },
    Server { server: String, roles: &'a BTreeSet<ServerRole>, urls: &'a [String] },
}

/// Prints the server URLs or the server list that are published for a key.
pub(super) async fn lookup(args: &ServerArgs, key: PublicKey) -> Result<(), ExitError> {
    let connection = connect_for_reading(args).await?;
    let urls = lookup_server_urls(&connection, key).await?;
    let servers = dht_lookup(&connection, BootstrapKind::User, key).await?;
    let servers = servers.and_then(|text| ServerUsage::parse_list(&text).ok()).unwrap_or_default();
    if urls.is_empty() && servers.is_empty() {
        return Err(exit_error!(Remote, "no bootstrap record found for {key}"));
    }
    for url in &urls {
        print_result(args.output, &LookupOutput::Url { url }, sanitize(url));
    }
    for entry in servers {
        print_server(args.output, &entry, &lookup_server_urls(&connection, entry.server).await?);
    }
    connection.close().await;
    Ok(())
}

/// Prints one of the Mosaic servers that a user uses, with the server's roles and URLs.
fn print_server(output: OutputFormat, entry: &ServerUsage, urls: &[String]) {
    let (server, roles) = (entry.server.to_string(), &entry.roles);
    if output == OutputFormat::Json {
        return print_json(&LookupOutput::Server { server, roles, urls });
    }
    let roles: Vec<_> = roles.iter().map(ServerRole::to_string).collect();
    outln!("{server}  {}", roles.join(", "));
    urls.iter().for_each(|url| outln!("  {}", sanitize(url)));
}

/// Looks up a Mosaic server's URLs in the BitTorrent distributed hash table (DHT). Returns an empty
/// list if the server has published no URLs.
async fn lookup_server_urls(
    connection: &MosaicConnection,
    server: PublicKey,
) -> Result<Vec<String>, ExitError> {
    let text = dht_lookup(connection, BootstrapKind::Server, server).await?;
    Ok(text.and_then(|text| parse_server_urls(&text).ok()).unwrap_or_default())
}

async fn dht_lookup(
    connection: &MosaicConnection,
    subject: BootstrapKind,
    key: PublicKey,
) -> Result<Option<String>, ExitError> {
    match request(connection, &MosaicMessage::DhtLookup(subject, key), 2 * REQUEST_TIMEOUT).await? {
        MosaicMessage::DhtResponse(ResultCode::SUCCESS, text) => {
            Ok(String::from_utf8(text.to_vec()).ok())
        }
        MosaicMessage::DhtResponse(ResultCode::NOT_FOUND, _) => Ok(None),
        MosaicMessage::DhtResponse(ResultCode::PERSISTENT_ERROR, _) => Err(exit_error!(
            Remote,
            "the server does not use the BitTorrent DHT: ask its operator to set \
                 `mosaic.dht-bootstrap-nodes`"
        )),
        MosaicMessage::DhtResponse(outcome, _) | MosaicMessage::Closing(outcome) => {
            rejection_error(outcome).map(|()| None)
        }
        _ => Err(exit_error!(Remote, "the server does not support DHT lookups")),
    }
}
