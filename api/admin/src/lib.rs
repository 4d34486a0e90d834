//! The door for those who run the cluster: JSON over HTTP on a port of its own, with a token.
//!
//! - `door`: routes, and what all answers have in common.
//! - `console`: a page for people, on the same port.
//! - [`ClusterCa`]: signs nodes that renew their certificates.
//! - `audit`: what was asked.
//! - [`AdminToken`]: who may enter.
//!
//! The paths are in `docs/reference/admin-http.md`.

mod audit;
mod backup;
mod ca;
mod console;
mod deadline;
mod error;
mod last_backup;
mod metrics;
mod routes;
mod token;

pub use ca::ClusterCa;
pub use metrics::METRICS;
pub use routes::{AdminFrontend, entity_handlers};
pub use token::{AdminToken, AdminTokenError};
