//! Mosaic over WebSocket, for clients on networks that block other protocols.
//!
//! Each WebSocket message carries one Mosaic message.
//!
//! Over QUIC, the client and the server authenticate with TLS certificates. Over WebSocket, they
//! use the HTTP headers of the upgrade request and response instead. Each side may ask the other
//! side to sign a nonce. The client sends its signature in its first message, `HelloAuth`.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mosaic_wire::{HEADER_BYTES, MessageHeader, PublicKey, VERSION};
use heliograph_server::{Problem, UpgradeRequest, codes};
use heliograph_websocket::{Protocol, Tunnel};
use http::HeaderValue;

use crate::{
    connected_client::{AuthChallenge, Client},
    net::stream,
    services::Services,
    stores::Stores,
};

/// The WebSocket endpoint. Mosaic server URLs cannot have any other path.
pub(crate) const PATH: &str = "/";
/// Timeout for reading or writing one chunk of a Mosaic message over WebSocket.
///
/// It is long because a write must wait until the previous message has been sent, which may be 1 MB
/// on a 12 kbit/s link. If a client stops reading completely, the WebSocket layer disconnects it
/// sooner.
const IO_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// The WebSocket subprotocol name of Mosaic.
pub(crate) const SUBPROTOCOL: &str = "mosaic2025";

const VERSIONS_HEADER: &str = "x-mosaic-versions";
const VERSION_HEADER: &str = "x-mosaic-version";
const SERVER_NONCE_HEADER: &str = "x-mosaic-server-authenticate-nonce";
const SERVER_SIGNATURE_HEADER: &str = "x-mosaic-server-authentication";
const CLIENT_KEY_HEADER: &str = "x-mosaic-authenticate-as";
const CLIENT_NONCE_HEADER: &str = "x-mosaic-client-authenticate-nonce";

/// Validates a WebSocket upgrade request and returns the handler for the connection.
pub(crate) fn accept(
    services: &Arc<Services>,
    upgrade: UpgradeRequest<'_>,
) -> Result<Box<dyn Protocol>, Problem> {
    let UpgradeRequest { request, response_headers, budget, client_addr, .. } = upgrade;
    let Stores { cluster, identity, .. } = &*services.stores;
    let reject = |detail: &'static str| Problem::from(codes::BAD_HANDSHAKE).detail(detail);
    let header = |name: &str| request.headers.get(name).and_then(|value| value.to_str().ok());
    let lists = |name, expected: &str| {
        header(name).map(|list| list.split(',').any(|item| item.trim() == expected))
    };
    if lists("sec-websocket-protocol", SUBPROTOCOL) != Some(true) {
        return Err(reject(
            "Mosaic clients must request the WebSocket subprotocol `mosaic2025`. MOSA clients \
             must connect to /ws.",
        ));
    }
    if lists(VERSIONS_HEADER, &VERSION.to_string()) == Some(false) {
        return Err(reject("This server supports only Mosaic version 0."));
    }
    response_headers.insert(VERSION_HEADER, u16::from(VERSION).into());
    if let Some(nonce) = header(SERVER_NONCE_HEADER) {
        let signature = identity.keys()?.signing_key.sign(nonce.as_bytes());
        response_headers
            .insert(SERVER_SIGNATURE_HEADER, to_header_value(&STANDARD.encode(signature)));
    }
    let mut challenge = None;
    if let Some(key) = header(CLIENT_KEY_HEADER) {
        let key: PublicKey = key.parse().map_err(|_| {
            reject("The X-Mosaic-Authenticate-As header is not a valid public key.")
        })?;
        // Do not let a client authenticate with the server's own key. The server signs any nonce on
        // request. A client could therefore get the server to sign the client's challenge, and then
        // pose as the server.
        let server = identity.public_key()?;
        if server == key {
            return Err(reject("Clients cannot authenticate with the server's own key."));
        }
        let mut nonce = [0; 32];
        cluster.env.entropy.fill(&mut nonce);
        // Put the server's public key in the nonce that the client must sign. The client can then
        // detect a malicious server that forwards another server's nonce.
        let nonce = format!("{server} {}", STANDARD.encode(nonce));
        response_headers.insert(CLIENT_NONCE_HEADER, to_header_value(&nonce));
        challenge = Some(AuthChallenge { key, nonce });
    }
    let mut reservation = budget.reservation();
    let client = Arc::new(Client { challenge, ..Client::new(client_addr, budget) });
    let services = Arc::clone(services);
    let serve = |pipe| stream::serve(Box::new(pipe), client, services, IO_TIMEOUT);
    let reserve = move |bytes| reservation.try_resize(bytes).is_ok();
    Ok(Box::new(Tunnel::new(serve, complete_message_len, reserve)))
}

fn to_header_value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text)
        .expect("public keys and Base64 contain only valid header characters")
}

/// Returns the length of the first message in `bytes`, or `None` if that message is incomplete.
fn complete_message_len(bytes: &[u8]) -> Option<usize> {
    let length = HEADER_BYTES + MessageHeader::parse(*bytes.first_chunk()?).body_len().ok()?;
    (bytes.len() >= length).then_some(length)
}
