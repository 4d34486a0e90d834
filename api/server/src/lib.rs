//! The ports of a node: TLS, HTTP, limits, and the doors that answer there.
//!
//! A [`Frontend`] is a protocol, or a part of one, with the domains behind it. It declares what it answers to
//! [`ServerBuilder`]: HTTP routes, sub-protocols of WebSocket, streams over TLS, QUIC connections, ports of its own.
//! [`Server::start`] opens the ports over all of them. Who enters is bounded before it is asked what they want: by
//! connections, memory and time, and by where they come from.

mod answers;
mod bearer;
mod body;
mod call;
mod code;
pub mod codes;
mod config;
mod connection;
mod content;
mod cpu;
mod date;
mod departure;
mod document;
mod door;
mod facts;
mod guarded;
mod handler;
mod health;
mod html;
mod keys;
mod listener;
mod memory;
pub mod metrics;
mod numbers;
mod origin;
mod pace;
mod port;
mod problem;
mod quic;
mod rate;
mod routes;
mod scheme;
mod server;
mod source;
mod step;
mod stream;
mod table;
mod tls;
mod upgrade;
mod watchers;

pub use answers::{Port, ServerBuilder};
pub use bearer::bearer_token;
pub use call::RequestContext;
pub use code::ProblemCode;
#[doc(hidden)]
pub use code::ProblemCodeInfo;
pub use config::{
    ListenerConfig, ListenerLimits, MIN_MEMORY_BYTES, PemSource, Security, ServerConfig, TlsConfig,
};
pub use content::{BodyError, ResponseBody};
pub use cpu::CpuBudget;
pub use departure::{ConnectionContext, DrainController, LongPoll};
pub use door::{Frontend, FrontendContext};
pub use handler::{HttpResponse, bytes_response, json_response, sse_response};
pub use health::HealthFrontend;
pub use heliograph_contracts::{ParseSubnetError, Subnet};
pub use html::{escape_html, page_response};
pub use memory::{MemoryBudget, MemoryExhausted, MemoryReservation};
pub use metrics::MetricSet;
pub use numbers::exact_integer;
pub use origin::Origin;
pub use pace::{BandwidthBucket, BandwidthLimiter, Throttle, TrafficDirection};
pub use problem::{FieldError, Problem};
pub use quic::QuicConnection;
pub use rate::{LimitPolicy, Rate, RateLimitStatus, RateLimiter};
pub use routes::{DuplicateRegistration, RouteHandler, Routes};
pub use scheme::Scheme;
pub use server::{Server, ServerStartError};
pub use source::ClientAddr;
pub use stream::Io;
pub use table::AuditEvent;
pub use tls::{ALPN_ACME_TLS, TlsError};
pub use upgrade::UpgradeRequest;

/// What the ports have open beside the connections that they serve: their own sockets, and those that they
/// refuse.
pub const fn reserved_file_descriptors() -> usize {
    // Clients (TCP and QUIC), operators, health.
    4 + 3 * listener::MAX_OVERFLOW_CONNECTIONS + 2 * config::MAX_INTERNAL_CONNECTIONS
}
