//! The Meshtastic frontend, which relays messages between web users and mesh radios.
//!
//! The crate has four main concepts, each in its own module:
//!
//! - A **gateway** is a radio with Internet access. It connects to any cluster node over MQTT.
//! - An **account** is a web user. It has a virtual mesh node whose private key stays in the
//!   browser.
//! - A mesh **node** is a radio or a virtual node. A radio's entity tracks the deliveries to that
//!   radio.
//! - A **message** is a row of its account. It is queued at gateways that hear the target radio
//!   until one transmits it and the radio acknowledges it.
//!
//! In each module, `rows.rs` defines the stored data, `rules.rs` the state transitions and
//! `routes.rs` the HTTP handlers.

mod accounts;
mod auth;
mod billing;
mod blocks;
mod codes;
mod config;
mod frontend;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateway_link;
mod gateways;
mod lease;
mod maintenance;
mod messages;
mod metrics;
mod model;
mod mqtt;
mod nodes;
mod packets;
mod plans;
mod push;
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
pub use frontend::{MeshFrontend, entity_handlers};
pub use metrics::LONG_DURATION_HISTOGRAMS;
pub use plans::Plan;
