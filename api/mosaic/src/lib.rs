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
mod approval;
mod blobs;
mod config;
mod connection;
mod desk;
mod dht;
mod door;
mod get;
mod hidden;
mod identity;
mod input;
mod metrics;
mod page;
mod piped;
mod query;
mod records;
mod storage;
mod stream;
mod submit;
mod subscribe;
mod users;
mod verifier;
mod watching;
mod websocket;
mod withdraw;

pub use config::{InboxPolicy, MosaicConfig, StorageLimits, UserPolicy};
pub use door::{MosaicFrontend, entity_handlers};
pub use piped::InProcessServer;
