//! The commands of the binary, on real processes.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod acme;
mod attacks;
mod backup;
mod calls;
mod certificates;
mod cli;
mod client;
mod cluster;
mod console;
mod dev;
mod devices;
mod document;
mod drift;
mod drills;
mod files;
mod forgetting;
mod hostile_frontends;
mod life;
mod log;
mod lost_blobs;
mod metrics;
mod mosaic;
mod mosaic_roles;
mod mosaic_storage;
mod operators;
mod persons;
mod proxies;
mod radios;
mod secrecy;
mod settings;
mod strangers;
mod support;
mod traces;
mod trio;
mod verify;
