//! The program from outside: a radio on one side, a relay on the other.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod backlog;
mod plaintext;
mod radio_transports;
mod relay_connection;
mod support;
