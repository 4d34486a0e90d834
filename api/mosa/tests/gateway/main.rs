//! The gateway from outside: a real server over real sockets, with a relay in memory.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod attached;
mod bandwidth;
mod client;
mod contacts;
mod content;
mod device_links;
mod devices;
mod drain;
mod files;
mod idle_heap;
mod idle_rss;
mod invitations;
mod isolation;
mod limits;
mod msgpack;
mod openapi;
mod pong;
mod push;
mod recovery;
mod registration;
mod rest;
mod revocation;
mod settings;
mod socket;
mod socket_close;
mod sse;
mod support;

/// Every code a client can meet is explained.
#[test]
fn reference_documents_every_error_code() {
    let reference = include_str!("../../../../docs/reference/mosa-http.md");
    for code in heliograph_server::codes::ALL.iter().chain(heliograph_mosa::codes::ALL) {
        assert!(reference.contains(&format!("`{}`", code.as_str())), "{}", code.as_str());
    }
}
