//! A running TCP listener and its shutdown.
//!
//! The listener owns one accept task and one task per connection. It limits each client's head
//! size, body size, time and connections. On shutdown, requests in flight are allowed to finish.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use parking_lot::RwLock;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    Security, ServerStartError, Subnet, TlsError,
    connection::{admission::ListenerState, drain::DrainController, stream::StreamHandler},
    http::dispatcher::Dispatcher,
    listener::{
        accept::{self, AcceptLoop},
        proxy_protocol::HeaderReader,
        serve::Shared,
        tls,
    },
};

/// The protocols that a TCP listener serves.
pub(crate) struct ListenerProtocols {
    /// The HTTP handler, used unless ALPN selects another protocol.
    pub(crate) http: Option<Arc<Dispatcher>>,
    /// Stream handlers keyed by ALPN name. Without an HTTP handler, the first is the default.
    pub(crate) stream_handlers: Vec<(&'static str, StreamHandler)>,
    /// Networks that may connect without TLS. If `None`, the listener's security setting applies to
    /// all clients.
    pub(crate) plaintext_networks: Option<Vec<Subnet>>,
}

impl ListenerProtocols {
    fn alpn_names(&self) -> Vec<&'static str> {
        let http = self.http.as_ref().map(|_| tls::ALPN_HTTP1);
        http.into_iter().chain(self.stream_handlers.iter().map(|(name, _)| *name)).collect()
    }
}

/// Handle to a running TCP listener.
pub(crate) struct ListenerHandle {
    pub(crate) local_addr: SocketAddr,
    connections: TaskTracker,
    kill: CancellationToken,
    shutdown: CancellationToken,
    tls: Option<Arc<RwLock<TlsAcceptor>>>,
    protocols: Vec<&'static str>,
    drain_timeout: Duration,
}

impl ListenerHandle {
    /// Binds a listener and accepts connections until the server shuts down. `name` appears in
    /// logs.
    pub(crate) fn bind(
        name: &str,
        state: &Arc<ListenerState>,
        address: SocketAddr,
        security: &Security,
        handlers: ListenerProtocols,
        drain: &Arc<DrainController>,
    ) -> Result<Self, ServerStartError> {
        let (shutdown, kill) = (drain.shutdown(), CancellationToken::new());
        let protocols = handlers.alpn_names();
        let tls = tls::server_config(security, &protocols)?;
        let tls = tls.map(|tls| Arc::new(RwLock::new(TlsAcceptor::from(tls))));
        let listen_error = |source| ServerStartError::Listen { address, source };
        let socket = accept::bind(address).map_err(listen_error)?;
        let local_addr = socket.local_addr().map_err(listen_error)?;
        // When the connection limit is reached, HTTP clients get an error response. Connections for
        // all other protocols get this handler, which just closes them.
        let close: StreamHandler = Arc::new(|_, _| Box::pin(async {}));
        let closing_handlers =
            handlers.stream_handlers.iter().map(|(name, _)| (*name, Arc::clone(&close))).collect();
        let shared = |stream_handlers, is_overflow| {
            Arc::new(Shared {
                state: Arc::clone(state),
                handler: handlers.http.clone(),
                is_overflow,
                stream_handlers,
                shutdown: shutdown.clone(),
                drain: Arc::clone(drain),
                kill: kill.clone(),
            })
        };
        let connections = TaskTracker::new();
        let listener = AcceptLoop {
            shared: shared(handlers.stream_handlers, false),
            overflow_shared: shared(closing_handlers, true),
            tls: tls.clone(),
            plaintext_networks: handlers.plaintext_networks,
            proxy_headers: HeaderReader::new(&state.proxy_protocol, address),
            connections: connections.clone(),
        };
        let cert_ready = security.cert_ready();
        let accept = connections.track_future(async move {
            cert_ready.cancelled().await;
            Arc::new(listener).run(socket).await;
        });
        drain.tasks.spawn_permanent("tcp-accept", accept);
        tracing::info!(%local_addr, tls = tls.is_some(), "{name} open");
        let drain_timeout = state.limits.drain_timeout;
        Ok(Self { local_addr, connections, kill, shutdown, tls, protocols, drain_timeout })
    }

    /// Returns the number of running tasks of this listener: one per connection, plus one while the
    /// listener accepts connections.
    pub(crate) fn task_count(&self) -> usize {
        self.connections.len()
    }

    /// Replaces the TLS certificate for new connections. Does nothing on a plaintext listener.
    pub(crate) fn reload_tls(&self, security: &Security) -> Result<(), TlsError> {
        if let (Some(tls), Some(renewed)) =
            (&self.tls, tls::server_config(security, &self.protocols)?)
        {
            *tls.write() = TlsAcceptor::from(renewed);
        }
        Ok(())
    }

    /// Waits for shutdown, then for all connections to close. Connections that remain after the
    /// drain timeout are aborted.
    pub(crate) async fn stopped(self) {
        self.shutdown.cancelled().await;
        wait_for_connections(&self.connections, &self.kill, self.drain_timeout).await;
    }
}

/// Waits for all connection tasks to finish. If some are still running after `grace_period`,
/// cancels the `kill` token to abort them.
pub(crate) async fn wait_for_connections(
    connections: &TaskTracker,
    kill: &CancellationToken,
    grace_period: Duration,
) {
    connections.close();
    if timeout(grace_period, connections.wait()).await.is_err() {
        tracing::warn!(left = connections.len(), "connections did not drain in time");
        kill.cancel();
        connections.wait().await;
    }
}
