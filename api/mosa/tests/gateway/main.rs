//! Black-box tests of the MOSA frontend: a real server on real sockets, backed by an in-memory
//! relay.

#![allow(clippy::unwrap_used, reason = "tests report failure by panicking")]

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
mod websocket_reference;

/// The MOSA HTTP reference documents every error code that a client can receive.
#[test]
fn reference_documents_every_error_code() {
    let reference = include_str!("../../../../docs/reference/mosa-http.md");
    for code in heliograph_server::codes::ALL.iter().chain(heliograph_mosa::codes::ALL) {
        assert!(reference.contains(&format!("`{}`", code.as_str())), "{}", code.as_str());
    }
}
