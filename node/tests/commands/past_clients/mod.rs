//! Checks that the current clients open the stores that earlier releases have written.
//!
//! `fixtures/format-2/clients/README.md` describes the stores, and lists the tests of the other
//! clients.

mod browsers;
mod cli;
mod fixture;
mod groups;
mod recorded_relay;
