//! The Mosaic frontend: users publish signed records, and authorized clients read them.
//!
//! - `net`: connections over QUIC, TCP, WebSocket and in-process pipes.
//! - `requests`: handlers that submit, get, query, subscribe to and withdraw records.
//! - `records`: record storage, with one entity per author and one per tag.
//! - `blobs`: data that is too large for a record.
//! - `verifier`: signature verification on blocking threads.
//! - `access`: read access control.
//! - `storage`: the quota and expiry of anonymous data, Mosaic's share of the disk, and pruning.
//! - `users`: the users that this server serves, and its roles for them.
//! - `dht`: publication and lookup of server lists and URLs in the BitTorrent DHT.
//! - `moderation`: the operator's blocklist, the approval queue and the moderation log.
//! - `html`: web pages that show public records.
//! - `identity`: the server key, which all nodes share.
//! - `config`, `metrics`, `routes`, `state`: configuration, metric names, frontend registration and
//!   shared state.
//!
//! `docs/reference/mosaic.md` describes the supported features, and the choices made where the
//! specification leaves behavior open.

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
