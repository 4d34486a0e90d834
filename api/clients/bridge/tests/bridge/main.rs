//! End-to-end tests that run the bridge binary between a fake radio and a fake relay.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod backlog;
mod plaintext;
mod radio_transports;
mod relay_connection;
mod support;
