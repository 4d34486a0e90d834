//! The same messages within WebSocket, one in each: for clients in networks that let nothing else through.
//!
//! What stands in QUIC's certificates is said in the headers of the upgrade: each side may ask the other one to sign a
//! nonce. The client's signature comes as its first message, Hello Auth.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mosaic_wire::{HEADER_BYTES, MessageHeader, PublicKey, VERSION};
use heliograph_server::{Problem, UpgradeRequest, codes};
use heliograph_websocket::{Protocol, Tunnel, WebSocketConfig};
use http::{HeaderValue, header::SEC_WEBSOCKET_PROTOCOL};

use crate::{
    net::{connection::Client, stream},
    state::MosaicState,
};

/// Where it is spoken: addresses of servers have no other path.
pub(crate) const PATH: &str = "/";
/// How long a piece of a message may take. The message before it has to be gone, which may be a megabyte at 12 kbit/s; who
/// takes nothing at all WebSocket ends earlier.
const IO_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// What clients call it.
pub(crate) const SUBPROTOCOL: &str = "mosaic2025";

const VERSIONS_HEADER: &str = "x-mosaic-versions";
const VERSION_HEADER: &str = "x-mosaic-version";
const SERVER_NONCE_HEADER: &str = "x-mosaic-server-authenticate-nonce";
const SERVER_SIGNATURE_HEADER: &str = "x-mosaic-server-authentication";
const CLIENT_KEY_HEADER: &str = "x-mosaic-authenticate-as";
const CLIENT_NONCE_HEADER: &str = "x-mosaic-client-authenticate-nonce";

/// WebSocket as Mosaic needs it: a record is its largest message.
pub(crate) fn config() -> WebSocketConfig {
    WebSocketConfig::default()
}

/// A key that a client says to have, and what it has to sign.
pub(crate) struct AuthChallenge {
    pub(crate) key: PublicKey,
    pub(crate) nonce: String,
}

/// Lets a client in.
pub(crate) fn accept(
    state: &Arc<MosaicState>,
    upgrade: UpgradeRequest<'_>,
) -> Result<Box<dyn Protocol>, Problem> {
    let UpgradeRequest { request, response_headers, budget, client_addr, .. } = upgrade;
    let reject = |detail: &'static str| Problem::from(codes::BAD_HANDSHAKE).detail(detail);
    let header = |name: &str| request.headers.get(name).and_then(|value| value.to_str().ok());
    let list_contains =
        |list: &str, expected: &str| list.split(',').any(|item| item.trim() == expected);
    if !header(SEC_WEBSOCKET_PROTOCOL.as_str())
        .is_some_and(|names| list_contains(names, SUBPROTOCOL))
    {
        return Err(reject("Name the sub-protocol `mosaic2025`; phones go to /ws."));
    }
    if header(VERSIONS_HEADER)
        .is_some_and(|versions| !list_contains(versions, &VERSION.to_string()))
    {
        return Err(reject("This server speaks version 0 of Mosaic."));
    }
    response_headers.insert(VERSION_HEADER, u16::from(VERSION).into());
    if let Some(nonce) = header(SERVER_NONCE_HEADER) {
        let signature = state.identity.sign(nonce.as_bytes()).ok_or(codes::UNAVAILABLE)?;
        response_headers
            .insert(SERVER_SIGNATURE_HEADER, to_header_value(&STANDARD.encode(signature)));
    }
    let challenge = header(CLIENT_KEY_HEADER).map(|key| {
        let key: PublicKey =
            key.parse().map_err(|_| reject("X-Mosaic-Authenticate-As is no key."))?;
        // It signs what anybody asks it to sign.
        if state.identity.public_key() == Some(key) {
            return Err(reject("That key is this server's own."));
        }
        let mut nonce = [0; 32];
        state.env.entropy.fill(&mut nonce);
        // Whom it is for, so that a client can tell: another server might pass it on as its own.
        let server = state.identity.public_key().ok_or(codes::UNAVAILABLE)?;
        let nonce = format!("{server} {}", STANDARD.encode(nonce));
        Ok::<_, Problem>(AuthChallenge { key, nonce })
    });
    let challenge = challenge.transpose()?;
    if let Some(challenge) = &challenge {
        response_headers.insert(CLIENT_NONCE_HEADER, to_header_value(&challenge.nonce));
    }
    let mut reservation = budget.reservation();
    let client = Arc::new(Client { challenge, ..Client::new(client_addr, budget) });
    let state = Arc::clone(state);
    let serve = |pipe| stream::serve(Box::new(pipe), client, state, IO_TIMEOUT);
    let reserve = move |bytes| reservation.try_resize(bytes).is_ok();
    Ok(Box::new(Tunnel::new(serve, complete_message_len, reserve)))
}

fn to_header_value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).expect("keys and Base64 are header values")
}

/// How long the next message is; `None` while it is not whole.
fn complete_message_len(bytes: &[u8]) -> Option<usize> {
    let length = HEADER_BYTES + MessageHeader::parse(*bytes.first_chunk()?).body_len().ok()?;
    (bytes.len() >= length).then_some(length)
}
