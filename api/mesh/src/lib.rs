//! The mesh gateway: web users write to Meshtastic radios and get their answers.
//!
//! Radios on the Internet are **gateways**: they speak MQTT to any node ([`mqtt`]). A web user is an **account**, and a
//! virtual **node** of the mesh, whose key the browser alone has. A **message** is a row of its account; the radio that it
//! is for has it on its way: it waits at gateways that hear the radio, until one transmits it and the radio answers. Each
//! of the four is an entity in a folder of its own: `rows.rs` is what is kept, `rules.rs` what becomes of it, `routes.rs`
//! what is asked over HTTP.

mod accounts;
mod billing;
mod blocks;
mod codes;
mod config;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateways;
mod lease;
mod maintenance;
mod messages;
mod metrics;
mod mqtt;
mod node_set;
mod nodes;
mod packets;
mod plans;
mod push;
mod routes;
mod service_node;
#[cfg(test)]
mod simulation_tests;
mod state;
#[cfg(test)]
mod test_world;
mod webhooks;

pub use accounts::{ExternalIssuer, IssuerKeys};
pub use billing::BillingConfig;
pub use config::{MeshConfig, MeshConfigError};
pub use metrics::LONG_DURATION_HISTOGRAMS;
pub use plans::Plan;
pub use routes::{MeshFrontend, entity_handlers};
