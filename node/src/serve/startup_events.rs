//! Reports the steps of startup that an operator waits for.

use std::convert::Infallible;

use heliograph_cluster::Node;

use crate::{
    config::Config,
    frontends::{AcmeFrontend, CertificateState, OrderFailure},
};

/// A step of the node's startup.
#[derive(Debug)]
pub(crate) enum StartupEvent {
    /// An attempt to get the certificate for clients with ACME failed. The node will try again.
    OrderFailed(OrderFailure),
    /// The node is ready, and has a certificate for its configured names.
    Serving,
}

/// A function that is called for each [`StartupEvent`].
pub(crate) type Observer<'a> = &'a dyn Fn(&Config, &StartupEvent);

/// Calls `observer` for each step until the node serves clients. Never returns.
pub(super) async fn report(
    node: &Node,
    acme: Option<&AcmeFrontend>,
    config: &Config,
    observer: Observer<'_>,
) -> Infallible {
    if let Some(mut states) = acme.map(AcmeFrontend::state) {
        loop {
            let state = states.borrow_and_update().clone();
            match state {
                CertificateState::Issued => break,
                CertificateState::Failed(failure) => {
                    observer(config, &StartupEvent::OrderFailed(failure));
                }
                CertificateState::Pending => {}
            }
            states.changed().await.expect("`acme` holds the sender");
        }
    }
    // The main loop handles a failure of the node.
    if node.ready().await.is_ok() {
        observer(config, &StartupEvent::Serving);
    }
    std::future::pending().await
}
