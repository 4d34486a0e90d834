//! The admin API: JSON over HTTP on a separate port, authenticated by a bearer token.
//!
//! - `routes`: routes, authentication and rate limits.
//! - `console`: the web console, served on the same port.
//! - `backup` and `last_backup`: backup endpoints and the time of the last backup.
//! - `audit`: the audit log.
//! - [`ClusterCa`]: the CA that nodes use to renew their certificates.
//! - [`AdminToken`]: the token that operators authenticate with.
//!
//! The endpoints are documented in `docs/reference/admin-http.md`.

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
