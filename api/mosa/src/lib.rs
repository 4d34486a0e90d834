//! The door for MOSA: a gateway for phones, over REST and WebSocket.
//!
//! - `door`: what it answers; `gateway`: the rules that all calls share.
//! - `auth`, `messages`, `status`: the calls. `socket`: a device's connection.
//! - `files`: photos, videos, documents. `push`: how devices that sleep are woken.
//! - `calls`: servers that calls need. `challenge`, `sealed_challenge`: how a device proves its key; `invitations`: who may register where an operator decides it;
//!   `waiting`: who wants an id that is taken.
//! - `fields`, `wire`: JSON in and out; `annex`: what stands beside a message's content.
//!
//! The contract is published; what this gateway adds to it is in `docs/reference/mosa-http.md`.

mod auth;
mod bandwidth;
pub mod codes;
mod config;
mod devices;
mod entity_list;
mod files;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateway;
mod ice_servers;
mod messages;
mod metrics;
mod public_urls;
mod routes;
mod socket;
mod status;
mod wire;

pub use config::{MosaConfig, MosaConfigError, PushConfig, SocketConfig};
pub use ice_servers::TurnSecret;
pub use routes::MosaFrontend;

/// The sub-protocol of WebSocket, and the default where a client names none.
pub const JSON_SUBPROTOCOL: &str = "mosa.v1.json";
/// The same frames as MessagePack.
pub const MSGPACK_SUBPROTOCOL: &str = "mosa.v1.msgpack";
