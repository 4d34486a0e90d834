//! Ensures that each gateway has only one MQTT connection to this cluster node. A new connection
//! closes the previous one, which may have broken without the server noticing.

use std::{
    collections::{HashMap, hash_map::Entry},
    future::Future,
    sync::Arc,
};

use heliograph_mesh_wire::NodeNum;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Authenticator;

/// The authenticator and the currently connected gateways.
pub(crate) struct SessionRegistry {
    pub(super) authenticator: Arc<dyn Authenticator>,
    /// One entry per connected gateway, bounded by the listener's connection limit.
    /// Replacing an entry drops its sender, which tells the old connection to close.
    sessions: Mutex<HashMap<NodeNum, oneshot::Sender<()>>>,
}

impl SessionRegistry {
    /// Creates an empty registry for one cluster node.
    pub(crate) fn new(authenticator: Arc<dyn Authenticator>) -> Arc<Self> {
        Arc::new(Self { authenticator, sessions: Mutex::default() })
    }

    /// Registers a connection for `gateway` and signals any previous connection to close.
    pub(super) fn register(self: &Arc<Self>, gateway: NodeNum) -> SessionGuard {
        let (takeover_tx, taken_over) = oneshot::channel();
        self.sessions.lock().insert(gateway, takeover_tx);
        SessionGuard { registry: Arc::clone(self), gateway, taken_over }
    }
}

/// A guard that keeps a gateway's connection registered in the `SessionRegistry`. Dropping the
/// guard removes the registration.
pub(super) struct SessionGuard {
    registry: Arc<SessionRegistry>,
    gateway: NodeNum,
    taken_over: oneshot::Receiver<()>,
}

impl SessionGuard {
    /// Waits until the same gateway connects again. Must not be polled after it completes.
    pub(super) fn taken_over(&mut self) -> impl Future<Output = ()> + Unpin + '_ {
        futures_util::FutureExt::map(&mut self.taken_over, |_| ())
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        // The entry of a newer connection belongs to another channel, which stays open.
        self.taken_over.close();
        let mut sessions = self.registry.sessions.lock();
        if let Entry::Occupied(entry) = sessions.entry(self.gateway)
            && entry.get().is_closed()
        {
            entry.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::BoxFuture};

    use super::*;
    use crate::mqtt::{GatewayLink, Login, LoginError};

    struct RejectAll;

    impl Authenticator for RejectAll {
        fn authenticate_gateway(
            &self,
            _: Login,
        ) -> BoxFuture<'_, Result<Arc<dyn GatewayLink>, LoginError>> {
            Box::pin(async { Err(LoginError::BadCredentials) })
        }
    }

    #[test]
    fn newest_session_replaces_previous_one() {
        let registry = SessionRegistry::new(Arc::new(RejectAll));
        let mut first = registry.register(NodeNum(7));
        let mut other = registry.register(NodeNum(8));
        assert_eq!(first.taken_over().now_or_never(), None);
        let mut second = registry.register(NodeNum(7));
        assert_eq!(first.taken_over().now_or_never(), Some(()));
        drop(first);
        assert_eq!(
            second.taken_over().now_or_never(),
            None,
            "dropping the old guard should not unregister the new session"
        );
        let mut third = registry.register(NodeNum(7));
        assert_eq!(second.taken_over().now_or_never(), Some(()));
        assert_eq!(
            (third.taken_over().now_or_never(), other.taken_over().now_or_never()),
            (None, None)
        );
        drop((second, third, other));
        assert!(registry.sessions.lock().is_empty());
    }

    #[test]
    fn late_end_of_a_replaced_session_spares_a_later_session() {
        let registry = SessionRegistry::new(Arc::new(RejectAll));
        let first = registry.register(NodeNum(7));
        drop(registry.register(NodeNum(7)));
        let mut third = registry.register(NodeNum(7));
        drop(first);
        assert_eq!(third.taken_over().now_or_never(), None);
    }
}
