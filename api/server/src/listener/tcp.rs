//! A port that is open: it admits connections, serves them, and lets them go.
//!
//! Owns its tasks: one accepts, one a connection. Promises that no client can hold more than its
//! bounded share (head, body, time, connection), and that stopping finishes what is under way.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use parking_lot::RwLock;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    Security, ServerStartError, Subnet, TlsError,
    builder::ALPN_HTTP1,
    http::handler::HttpHandler,
    listener::{
        accept::{self, AcceptLoop, OverflowHandler},
        connection::Shared,
        drain::DrainController,
        state::ListenerState,
        stream::StreamHandler,
        tls,
    },
};

/// What is spoken at a port.
pub(crate) struct ListenerProtocols {
    /// HTTP, where a client says nothing else.
    pub(crate) http: Option<Arc<dyn HttpHandler>>,
    /// By their names in TLS; the first one where nothing is said and HTTP is not spoken.
    pub(crate) stream_handlers: Vec<(&'static str, StreamHandler)>,
    /// From where it may be spoken without TLS; all or none do without, as the port is secured, where nothing is said.
    pub(crate) plaintext_networks: Option<Vec<Subnet>>,
}

impl ListenerProtocols {
    fn alpn_names(&self) -> Vec<&'static str> {
        let http = self.http.as_ref().map(|_| ALPN_HTTP1);
        http.into_iter().chain(self.stream_handlers.iter().map(|(name, _)| *name)).collect()
    }
}

/// An open port.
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
    /// Opens a port; `name` is for the log. It stops when the departures do.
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
        let listen_error = |source| ServerStartError::Listen { address: address, source };
        let socket = accept::bind(address).map_err(listen_error)?;
        let local_addr = socket.local_addr().map_err(listen_error)?;
        // HTTP says why it refuses; what else is spoken just ends.
        let close: StreamHandler = Arc::new(|_, _| Box::pin(async {}));
        let closing_handlers =
            handlers.stream_handlers.iter().map(|(name, _)| (*name, Arc::clone(&close))).collect();
        let shared = |handler, stream_handlers| {
            Arc::new(Shared {
                state: Arc::clone(state),
                handler,
                stream_handlers,
                shutdown: shutdown.clone(),
                drain: Arc::clone(drain),
                kill: kill.clone(),
            })
        };
        let connections = TaskTracker::new();
        let overflow_handler = handlers
            .http
            .clone()
            .map(|handler| Arc::new(OverflowHandler(handler)) as Arc<dyn HttpHandler>);
        let listener = AcceptLoop {
            socket,
            shared: shared(handlers.http, handlers.stream_handlers),
            overflow_shared: shared(overflow_handler, closing_handlers),
            tls: tls.clone(),
            plaintext_networks: handlers.plaintext_networks,
            connections: connections.clone(),
        };
        let cert_ready = security.cert_ready();
        connections.spawn(async move {
            listener.shared.shutdown.run_until_cancelled(cert_ready.cancelled()).await;
            listener.run().await;
        });
        tracing::info!(%local_addr, tls = tls.is_some(), "{name} open");
        let drain_timeout = state.limits.drain_timeout;
        Ok(Self { local_addr, connections, kill, shutdown, tls, protocols, drain_timeout })
    }

    /// Tasks of open connections, and the one that accepts them while it does.
    pub(crate) fn task_count(&self) -> usize {
        self.connections.len()
    }

    /// Takes another certificate for connections to come. A port without TLS ignores it.
    pub(crate) fn reload_tls(&self, security: &Security) -> Result<(), TlsError> {
        if let (Some(tls), Some(renewed)) =
            (&self.tls, tls::server_config(security, &self.protocols)?)
        {
            *tls.write() = TlsAcceptor::from(renewed);
        }
        Ok(())
    }

    /// Waits until the port is to stop, then until every connection has ended, at most the drain
    /// timeout; what is left then is cut.
    pub(crate) async fn stopped(self) {
        self.shutdown.cancelled().await;
        wait_for_connections(&self.connections, &self.kill, self.drain_timeout).await;
    }
}

/// Waits until all of these have ended; what is left after `patience` is cut by `kill`.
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
