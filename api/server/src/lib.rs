//! The ports of a node: TLS, HTTP, limits, and the doors that answer there.
//!
//! A [`Frontend`] is a protocol, or a part of one, with the domains behind it. It declares what it answers to
//! [`ServerBuilder`]: HTTP routes, sub-protocols of WebSocket, streams over TLS, QUIC connections, ports of its own.
//! [`Server::start`] opens the ports over all of them. Who enters is bounded before it is asked what they want: by
//! connections, memory and time, and by where they come from.

mod builder;
pub mod codes;
mod config;
mod frontend;
mod health;
mod http;
mod limits;
mod listener;
pub mod metrics;
mod server;

pub use builder::{Port, ServerBuilder};
pub use config::{
    ListenerConfig, ListenerLimits, MIN_MEMORY_BYTES, PemSource, Security, ServerConfig, TlsConfig,
};
pub use frontend::{Frontend, FrontendContext};
pub use health::HealthFrontend;
pub use heliograph_cluster_api::{ParseSubnetError, Subnet};
#[doc(hidden)]
pub use http::problem_code::ProblemCodeInfo;
pub use http::{
    bearer::bearer_token,
    forwarded::Origin,
    handler::{HttpResponse, bytes_response, json_response, sse_response},
    html::{escape_html, page_response},
    json_numbers::exact_integer,
    problem::{FieldError, Problem},
    problem_code::ProblemCode,
    request_context::RequestContext,
    response_body::{BodyError, ResponseBody},
    router::AuditEvent,
    routes::{DuplicateRegistration, RouteHandler, Routes},
    scheme::Scheme,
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
    drain::{ConnectionContext, DrainController, LongPoll},
    quic::QuicConnection,
    stream::Io,
    tls::{ALPN_ACME_TLS, TlsError},
};
pub use metrics::MetricSet;
pub use server::{Server, ServerStartError};

/// What the ports have open beside the connections that they serve: their own sockets, and those that they
/// refuse.
pub const fn reserved_file_descriptors() -> usize {
    // Clients (TCP and QUIC), operators, health.
    4 + 3 * listener::accept::MAX_OVERFLOW_CONNECTIONS + 2 * config::MAX_INTERNAL_CONNECTIONS
}
