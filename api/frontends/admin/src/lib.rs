//! The admin API: JSON over HTTP on a separate port, authenticated by a bearer token.
//!
//! - `routes`: the list of routes.
//! - `authorizer`: authentication, roles and rate limits.
//! - `credentials` and `identity_routes`: named tokens and console sessions.
//! - `oidc` and `cookies`: single sign-on for the console.
//! - `cluster`: the cluster's status and the changes to it.
//! - `secrets`: the versions of the cluster's secrets, and their replacement.
//! - `console` and `runbooks`: the web console, served on the same port, and its help pages.
//! - `backup` and `last_backup`: backup endpoints and the time of the last backup.
//! - `audit`: the audit log.
//! - `error` and `reason`: the problem documents of failed requests.
//! - [`ClusterCa`]: the CA that nodes use to renew their certificates.
//! - [`AdminToken`]: the token from `admin.token-file`, which works without a quorum.
//!
//! `docs/reference/admin-http.md` explains the API. The OpenAPI document that the admin port serves
//! at `/openapi.json` lists the endpoints.
//!
//! # Example
//!
//! Serve the admin API for an in-memory cluster, and read the audit log with the token.
//!
//! ```
//! use heliograph_admin::{AdminFrontend, AdminToken, CaCheck, ClusterCa};
//! use heliograph_server::{Frontend, ListenerConfig, Port, Security, Server, ServerConfig};
//! use tokio::{
//!     io::{AsyncReadExt, AsyncWriteExt},
//!     net::TcpStream,
//! };
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let secret = "6f1c0b7e9a2d4c58b3e7f0a19d64c2e5";
//! let ca_check: CaCheck = std::sync::Arc::new(|_: &ClusterCa| false);
//! let token = AdminToken::from_text(secret)?;
//! let metrics = std::sync::Arc::new(String::new);
//! let admin = AdminFrontend { token, ca_check, oidc: None, audit_output: None, metrics };
//! let admin: Box<dyn Frontend> = Box::new(admin);
//! let loopback = "127.0.0.1:0".parse()?;
//! let config = ServerConfig {
//!     client: ListenerConfig::new(loopback, Security::Plaintext),
//!     admin: Some(ListenerConfig::internal(loopback, Security::Plaintext)),
//!     health: None,
//! };
//! # let (cluster, shutdown) = (heliograph_testkit::cluster(), Default::default());
//! let server = Server::start(config, cluster, [admin], shutdown)?;
//!
//! for (token, status) in [(secret, "HTTP/1.1 200"), ("wrong", "HTTP/1.1 401")] {
//!     let request = format!(
//!         "GET /admin/v1/audit HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
//!          Authorization: Bearer {token}\r\n\r\n"
//!     );
//!     let mut stream = TcpStream::connect(server.address(Port::Admin).unwrap()).await?;
//!     stream.write_all(request.as_bytes()).await?;
//!     let mut response = String::new();
//!     stream.read_to_string(&mut response).await?;
//!     assert!(response.starts_with(status), "{response}");
//! }
//! # Ok(())
//! # }
//! ```

mod audit;
mod authorizer;
mod backup;
mod ca;
mod cluster;
mod console;
mod cookies;
mod credentials;
mod deadline;
mod error;
mod identity_routes;
mod last_backup;
mod metrics;
mod oidc;
mod prometheus;
mod reason;
mod routes;
mod runbooks;
mod secrets;
mod token;

pub use audit::AuditOutput;
pub use ca::{CaCheck, ClusterCa};
pub use metrics::METRICS;
pub use oidc::OidcConfig;
pub use prometheus::RenderMetrics;
pub use reason::PROBLEM_REASONS;
pub use routes::{AdminFrontend, entity_handlers};
pub use token::{AdminToken, AdminTokenError};
