//! Configuration and startup errors of the QUIC network.

use std::{io, net::SocketAddr, time::Duration};

use rustls::server::VerifierBuilderError;
use smart_default::SmartDefault;

use crate::{
    identity::{Identity, IdentityError},
    network::NodeId,
    protocol::Capabilities,
};

/// QUIC idle timeout. 5 s is longer than any pause of a healthy node. Failures are usually detected
/// sooner: a crash closes the idle TCP connection to the peer, and a hang stops the peer's
/// heartbeats.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum frames in the send queue of one lane (a QUIC stream to a peer). 16,384 is more than the
/// number of calls that all Raft groups of a node have in flight together.
pub(crate) const MAX_LANE_FRAMES: usize = 16_384;

/// Maximum bytes in the send queue of one lane (a QUIC stream to a peer). 16 MiB holds four frames
/// of the maximum size.
const MAX_LANE_BYTES: usize = 16 * 1024 * 1024;

/// Maximum number of requests from one peer that this node serves at the same time.
///
/// Client traffic can cause about 25,000 concurrent requests per node, mostly reads that wait for
/// messages. The limit leaves about 25% for the cluster's internal requests, so that client load
/// cannot stall Raft.
pub const MAX_CALLS_PER_PEER: usize = 32_768;

/// Timeouts and resource limits of a QUIC network.
#[derive(Clone, Debug, SmartDefault)]
pub struct QuicLimits {
    /// A connection closes if no packets arrive for this long. Keep-alive packets are sent at 20%
    /// of this interval.
    #[default(IDLE_TIMEOUT)]
    pub idle_timeout: Duration,
    /// Maximum frames in the send queue of one lane (a QUIC stream to a peer). Further calls fail
    /// with [`crate::CallError::Overloaded`].
    #[default(MAX_LANE_FRAMES)]
    pub max_lane_frames: usize,
    /// Maximum bytes in the send queue of one lane (a QUIC stream to a peer). Further calls fail
    /// with [`crate::CallError::Overloaded`]. The bulk lanes also have room for the largest
    /// [`crate::TransferWindow`].
    #[default(MAX_LANE_BYTES)]
    pub max_lane_bytes: usize,
    /// Maximum concurrent calls served for one peer. Further calls are rejected as overloaded.
    #[default(MAX_CALLS_PER_PEER)]
    pub max_calls_per_peer: usize,
}

/// Configuration of a QUIC network.
#[derive(Debug)]
pub struct QuicConfig {
    /// The id of this node.
    pub node: NodeId,
    /// The cluster id, which appears in every node certificate and handshake.
    pub cluster_id: [u8; 16],
    /// UDP and TCP listen address. Port 0 selects a port that is free for both.
    pub listen: SocketAddr,
    /// The node's certificate, private key and CA certificates.
    pub identity: Identity,
    /// Timeouts and resource limits.
    pub limits: QuicLimits,
    /// The capabilities to advertise in handshakes.
    pub capabilities: Capabilities,
}

/// An error while starting a QUIC network or changing its identity.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The certificate is invalid or does not belong to this node.
    #[error("invalid node identity (certificate or private key): {0}")]
    Identity(#[from] IdentityError),
    /// The key, certificate and CA do not match or are not supported.
    #[error("invalid TLS configuration: {0}")]
    Tls(#[from] rustls::Error),
    /// The CA certificates cannot be used for verification.
    #[error("invalid CA certificate: {0}")]
    Roots(#[from] VerifierBuilderError),
    /// The TLS provider lacks the cipher suite for QUIC's initial packets.
    #[error("the TLS library does not provide the cipher suite that QUIC requires")]
    CipherSuite,
    /// The idle timeout exceeds the maximum that QUIC can encode.
    #[error("the idle timeout is longer than the maximum that QUIC supports")]
    IdleTimeout,
    /// A socket operation failed.
    #[error("{operation}: {source}")]
    Socket {
        /// The operation that failed.
        operation: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl BindError {
    /// Returns a function that converts an I/O error of the given socket operation.
    pub(super) fn socket(operation: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Socket { operation, source }
    }
}
