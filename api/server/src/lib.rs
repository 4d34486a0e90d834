//! The ports of a node: TLS, HTTP, limits, and the doors that answer there.
//!
//! A [`Door`] is a protocol, or a part of one, with the domains behind it. It declares what it answers to
//! [`Answers`]: HTTP routes, sub-protocols of WebSocket, streams over TLS, QUIC connections, ports of its own.
//! [`Server::open`] opens the ports over all of them. Who enters is bounded before it is asked what they want: by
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

pub use answers::{Answers, Port};
pub use bearer::bearer;
pub use call::Call;
pub use code::Code;
#[doc(hidden)]
pub use code::Meaning;
pub use config::{Config, Limits, MEMORY_BYTES_MIN, Pem, PortConfig, Security, TlsConfig};
pub use content::{Broken, Content};
pub use cpu::CpuBudget;
pub use departure::{Departures, LongPoll, Visitor};
pub use door::{Door, House};
pub use handler::{Answer, answer_as, answer_events, answer_json};
pub use health::Health;
pub use heliograph_contracts::{NotASubnet, Subnet};
pub use html::{answer_page, escape};
pub use memory::{Budget, Claim, Exhausted};
pub use metrics::Metrics;
pub use numbers::whole;
pub use origin::Origin;
pub use pace::{Pace, Pacer, Spent, Way};
pub use problem::{FieldError, Problem};
pub use quic::Session;
pub use rate::{Allowance, Limit, Rate, RateLimiter};
pub use routes::{DeclaredTwice, Handle, Routes};
pub use scheme::Scheme;
pub use server::{Server, StartError};
pub use source::Source;
pub use stream::Io;
pub use table::Asked;
pub use tls::{TlsError, VALIDATION};
pub use upgrade::Upgrade;

/// What the ports have open beside the connections that they serve: their own sockets, and those that they
/// refuse.
pub const fn descriptors_beside_clients() -> usize {
    // Clients (TCP and QUIC), operators, health.
    4 + 3 * listener::REFUSALS_MAX + 2 * config::FEW_CONNECTIONS
}
