//! End-to-end tests that run the `heliograph` binary as real processes.

#![allow(clippy::unwrap_used, reason = "test helpers report failure by panicking")]
// Only a build with all protocols uses every shared helper, so only that build reports unused code.
#![cfg_attr(not(all(feature = "mesh", feature = "mosaic")), allow(unused))]

#[cfg(all(feature = "mesh", feature = "mosaic"))]
mod accounting;
mod admin;
mod api_spec;
mod cli;
mod contexts;
mod data_leaks;
mod dev;
mod group_binary;
mod interop;
#[cfg(feature = "mesh")]
mod mesh;
mod mosa;
#[cfg(feature = "mosaic")]
mod mosaic;
mod node_process;
mod one_server;
mod optional_protocols;
mod past_clients;
#[cfg(all(feature = "mesh", feature = "mosaic"))]
mod past_formats;
#[cfg(feature = "mesh")]
mod radio_page_interop;
mod security;
mod storage;
mod support;
mod telemetry;
mod tls;
mod tls_cluster;
mod web;
mod web_messenger;
mod web_pages;
