//! Byte stream types for client connections.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::{ConnectionContext, limits::cpu::io::BudgetedTcp};

/// A client's connection: TCP, with or without TLS.
pub(crate) type Stream = Either<BudgetedTcp, Box<TlsStream<BudgetedTcp>>>;

/// A bidirectional byte stream: TCP, TLS or a QUIC stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A handler that serves a stream until it closes.
pub(crate) type StreamHandler =
    Arc<dyn Fn(Box<dyn Io>, ConnectionContext) -> BoxFuture<'static, ()> + Send + Sync>;
