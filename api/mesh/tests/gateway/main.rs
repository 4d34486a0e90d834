//! The door over HTTP and MQTT, on a cluster in memory.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod air;
mod authentication;
mod billing;
mod bridge;
mod documents;
mod programs;
mod repeats;
mod support;
mod talk;
mod websocket;
