//! MOSA frontend: a gateway for phones, over REST and WebSocket.
//!
//! - `routes`, `gateway`: the route table, and the state and checks that all handlers share.
//! - `auth`: registration, API keys, challenges, invitations and account recovery.
//! - `messages`, `files`: REST endpoints for messages and for file transfers.
//! - `socket`: WebSocket connections and Server-Sent Events.
//! - `devices`: contacts, linked devices, push notifications and device administration.
//! - `status`, `ice_servers`: the status endpoint and the STUN and TURN servers that it lists.
//! - `bandwidth`: per-device bandwidth limits.
//! - `wire`: parsing and serialization of headers and JSON.
//!
//! MOSA is a published protocol. Heliograph's extensions to it are described in
//! `docs/reference/mosa-http.md`.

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
mod admin;

pub use config::{MosaConfig, MosaConfigError, PushConfig, SocketConfig};
pub use ice_servers::TurnSecret;
pub use routes::MosaFrontend;

/// WebSocket subprotocol for JSON frames. This is the default if the client requests none.
pub const JSON_SUBPROTOCOL: &str = "mosa.v1.json";
/// WebSocket subprotocol for frames encoded as MessagePack instead of JSON.
pub const MSGPACK_SUBPROTOCOL: &str = "mosa.v1.msgpack";
