//! The listeners of a node: TLS, HTTP, resource limits and frontend registration.
//!
//! A [`Frontend`] implements a protocol or a part of one. It registers its handlers with a
//! [`ServerBuilder`]: HTTP routes, WebSocket subprotocols, TLS streams, QUIC connections and
//! dedicated ports. [`Server::start`] then opens the listeners for all frontends. Limits on
//! connections, memory, time and client addresses apply before a request reaches a frontend.

mod builder;
pub mod codes;
mod config;
mod connection;
mod frontend;
mod health;
mod http;
mod limits;
mod listener;
pub mod metrics;
pub(crate) mod problem_code;
mod response;
mod server;

pub use builder::{Port, ServerBuilder};
pub use config::{
    ListenerConfig, ListenerLimits, MIN_MEMORY_BYTES, PemSource, Security, ServerConfig, TlsConfig,
};
pub use connection::{
    drain::{ConnectionContext, DrainController, LongPoll},
    forwarded::Origin,
    scheme::Scheme,
    stream::Io,
};
pub use frontend::{Frontend, FrontendContext};
pub use health::HealthFrontend;
pub use heliograph_cluster_api::{ParseSubnetError, Subnet};
pub use http::{
    bearer::bearer_token,
    html::{escape_html, page_response},
    json_numbers::exact_integer,
    request_context::RequestContext,
    router::AuditEvent,
    routes::{DuplicateRegistration, RouteHandler, Routes},
    upgrade::UpgradeRequest,
};
pub use limits::{
    bandwidth::{BandwidthBucket, BandwidthLimiter, Throttle, TrafficDirection},
    connections::ClientAddr,
    cpu::CpuBudget,
    memory::{MemoryBudget, MemoryExhausted, MemoryReservation},
    rate::{LimitPolicy, Rate, RateLimitStatus, RateLimiter},
};
pub use listener::{
    error::ServerStartError,
    quic::QuicConnection,
    tls::{ALPN_ACME_TLS, TlsError},
};
pub use metrics::MetricSet;
pub use problem_code::ProblemCode;
#[doc(hidden)]
pub use problem_code::ProblemCodeInfo;
pub use response::build::{HttpResponse, bytes_response, json_response, sse_response};
pub use response::{
    body::{BodyError, ResponseBody},
    problem::{FieldError, Problem},
};
pub use server::Server;

/// Returns the number of file descriptors needed in addition to client connections. This covers
/// listening sockets, connections being rejected, and admin and health connections.
pub const fn reserved_file_descriptors() -> usize {
    // The 4 listening sockets are client TCP, client QUIC, admin and health.
    4 + 3 * listener::accept::MAX_OVERFLOW_CONNECTIONS + 2 * config::MAX_INTERNAL_CONNECTIONS
}
