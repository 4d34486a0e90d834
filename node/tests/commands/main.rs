//! End-to-end tests that run the `heliograph` binary as real processes.

#![allow(clippy::unwrap_used, reason = "test helpers report failure by panicking")]

mod admin;
mod api_spec;
mod cli;
mod contexts;
mod data_leaks;
mod dev;
mod interop;
mod mesh;
mod mosa;
mod mosaic;
mod one_server;
mod security;
mod storage;
mod support;
mod telemetry;
mod tls;
mod tls_cluster;
