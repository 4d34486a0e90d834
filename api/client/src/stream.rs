//! The byte stream between a client and a gateway.

use tokio::io::{AsyncRead, AsyncWrite};

/// A bidirectional asynchronous byte stream.
pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A TCP stream, with or without TLS.
pub(crate) type Stream = Box<dyn Io>;
