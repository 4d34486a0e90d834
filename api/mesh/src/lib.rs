//! The mesh gateway: web users write to Meshtastic radios and get their answers.
//!
//! Radios on the Internet are **gateways**: they speak MQTT to any node ([`mqtt`]). A web user is an **account**, and a
//! virtual **node** of the mesh, whose key the browser alone has. A **message** is a row of its account; the radio that it
//! is for has it on its way: it waits at gateways that hear the radio, until one transmits it and the radio answers. Each
//! of the four is an entity in a folder of its own: `rows.rs` is what is kept, `rules.rs` what becomes of it, `routes.rs`
//! what is asked over HTTP.

mod accounts;
mod air;
mod billing;
mod blocks;
mod codes;
mod config;
mod desk;
mod door;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateways;
mod messages;
mod metrics;
#[cfg(test)]
mod month_test;
mod mqtt;
mod nodes;
mod numbers;
mod oversight;
mod plans;
mod push;
mod service;
mod turn;
mod webhooks;
#[cfg(test)]
mod world_test;

pub use accounts::{ExternalIssuer, IssuerKeys};
pub use billing::BillingConfig;
pub use config::{MeshConfig, MeshConfigError};
pub use door::{MeshFrontend, entity_handlers};
pub use metrics::LONG_DURATION_HISTOGRAMS;
pub use plans::Plan;
