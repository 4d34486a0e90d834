//! A Mosaic server: users publish signed records, and whoever may reads them.
//!
//! - `records`: what is kept of users, each an entity of its own: `rows.rs` is what is kept, `rules.rs` what becomes of it,
//!   `part.rs` how it is read, `store.rs` the way there.
//! - `connection`, `stream`: a client over QUIC or TCP, and one of its streams of messages.
//! - `websocket`: the same within WebSocket. `piped`: the same in simulations.
//! - `submit`, `get`, `query`, `subscribe`: what clients ask for. `verifier`: who checks signatures. `access`: who gets
//!   which record.
//! - `blobs`: what is too large for records.
//! - `storage`: the quota and expiry of anonymous data, Mosaic's share of the disk, and pruning.
//! - `users`: whose server this is, and what it is to them.
//! - `withdraw`: how users take back what is theirs.
//! - `dht`: which servers users have, and where this one is, told to everybody.
//! - `hidden`: what operators keep from everybody. `approval`: what waits for them.
//! - `page`: what somebody published, in a browser.
//! - `identity`: the one key by which clients know the whole cluster.
//!
//! `docs/reference/mosaic.md` says what is served, and what was decided where the specification leaves a choice.

mod access;
mod blobs;
mod config;
mod dht;
mod html;
mod identity;
mod metrics;
mod moderation;
mod net;
mod records;
mod requests;
mod routes;
mod state;
mod storage;
mod users;
mod verifier;

pub use config::{InboxPolicy, MosaicConfig, StorageLimits, UserPolicy};
pub use net::in_process::InProcessServer;
pub use routes::{MosaicFrontend, entity_handlers};
