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
mod authority;
mod backup;
mod console;
mod deadline;
mod door;
mod last_backup;
mod metrics;
mod refusal;
mod token;

pub use authority::ClusterCa;
pub use door::{AdminFrontend, entity_handlers};
pub use metrics::METRICS;
pub use token::{AdminToken, AdminTokenError};
