//! The commands of the binary, on real processes.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod admin;
mod api_spec;
mod cli;
mod data_leaks;
mod dev;
mod interop;
mod mesh;
mod mosa;
mod mosaic;
mod security;
mod storage;
mod support;
mod telemetry;
mod tls;
mod tls_cluster;
