//! The same messages within WebSocket, one in each: for clients in networks that let nothing else through.
//!
//! What stands in QUIC's certificates is said in the headers of the upgrade: each side may ask the other one to sign a
//! nonce. The client's signature comes as its first message, Hello Auth.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mosaic_wire::{HEAD_BYTES, Head, PublicKey, VERSION};
use heliograph_server::{Problem, Upgrade, codes};
use heliograph_websocket::{Config, Protocol, Tunnel};
use http::{HeaderValue, header::SEC_WEBSOCKET_PROTOCOL};

use crate::{connection::Client, desk::Desk, stream};

/// Where it is spoken: addresses of servers have no other path.
pub(crate) const PATH: &str = "/";
/// How long a piece of a message may take. The message before it has to be gone, which may be a megabyte at 12 kbit/s; who
/// takes nothing at all WebSocket ends earlier.
const PATIENCE: Duration = Duration::from_secs(20 * 60);
/// What clients call it.
pub(crate) const SUBPROTOCOL: &str = "mosaic2025";

const VERSIONS: &str = "x-mosaic-versions";
const CHOSEN: &str = "x-mosaic-version";
const SERVER_NONCE: &str = "x-mosaic-server-authenticate-nonce";
const SERVER_SIGNATURE: &str = "x-mosaic-server-authentication";
const CLIENT_KEY: &str = "x-mosaic-authenticate-as";
const CLIENT_NONCE: &str = "x-mosaic-client-authenticate-nonce";

/// WebSocket as Mosaic needs it: a record is its largest message.
pub(crate) fn config() -> Config {
    Config::default()
}

/// A key that a client says to have, and what it has to sign.
pub(crate) struct Challenge {
    pub(crate) key: PublicKey,
    pub(crate) nonce: String,
}

/// Lets a client in.
pub(crate) fn accept(desk: &Arc<Desk>, upgrade: Upgrade<'_>) -> Result<Box<dyn Protocol>, Problem> {
    let Upgrade { request, answer, budget, source, .. } = upgrade;
    let refuse = |detail: &'static str| Problem::from(codes::BAD_HANDSHAKE).detail(detail);
    let said = |name: &str| request.headers.get(name).and_then(|value| value.to_str().ok());
    let speaks = |list: &str, wanted: &str| list.split(',').any(|item| item.trim() == wanted);
    if !said(SEC_WEBSOCKET_PROTOCOL.as_str()).is_some_and(|names| speaks(names, SUBPROTOCOL)) {
        return Err(refuse("Name the sub-protocol `mosaic2025`; phones go to /ws."));
    }
    if said(VERSIONS).is_some_and(|versions| !speaks(versions, &VERSION.to_string())) {
        return Err(refuse("This server speaks version 0 of Mosaic."));
    }
    answer.insert(CHOSEN, u16::from(VERSION).into());
    if let Some(nonce) = said(SERVER_NONCE) {
        let signature = desk.identity.sign(nonce.as_bytes()).ok_or(codes::UNAVAILABLE)?;
        answer.insert(SERVER_SIGNATURE, ascii(&STANDARD.encode(signature)));
    }
    let challenge = said(CLIENT_KEY).map(|key| {
        let key: PublicKey =
            key.parse().map_err(|_| refuse("X-Mosaic-Authenticate-As is no key."))?;
        // It signs what anybody asks it to sign.
        if desk.identity.public() == Some(key) {
            return Err(refuse("That key is this server's own."));
        }
        let mut nonce = [0; 32];
        desk.surroundings.entropy.fill(&mut nonce);
        // Whom it is for, so that a client can tell: another server might pass it on as its own.
        let server = desk.identity.public().ok_or(codes::UNAVAILABLE)?;
        let nonce = format!("{server} {}", STANDARD.encode(nonce));
        Ok::<_, Problem>(Challenge { key, nonce })
    });
    let challenge = challenge.transpose()?;
    if let Some(challenge) = &challenge {
        answer.insert(CLIENT_NONCE, ascii(&challenge.nonce));
    }
    let mut held = budget.claim();
    let client = Arc::new(Client { challenge, ..Client::new(source, budget) });
    let desk = Arc::clone(desk);
    let serve = |pipe| stream::serve(Box::new(pipe), client, desk, PATIENCE);
    let hold = move |bytes| held.hold(bytes).is_ok();
    Ok(Box::new(Tunnel::new(serve, message_bytes, hold)))
}

fn ascii(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).expect("keys and Base64 are header values")
}

/// How long the next message is; `None` while it is not whole.
fn message_bytes(bytes: &[u8]) -> Option<usize> {
    let length = HEAD_BYTES + Head::read(*bytes.first_chunk()?).body_bytes().ok()?;
    (bytes.len() >= length).then_some(length)
}
