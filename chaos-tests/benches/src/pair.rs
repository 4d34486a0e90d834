//! Connects two nodes in one process over loopback with mutual TLS, for transport benchmarks.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_transport::{
    Capabilities, BoxFuture, Handler, Identity, Lane, QuicLimits, Network, NodeId, PeerEvent,
    QuicConfig, QuicNetwork, identity::node_dns_name,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

const CLUSTER_ID: [u8; 16] = *b"measured-cluster";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A handler that returns each request as its response.
#[derive(Default)]
struct EchoHandler {
    connected: Notify,
}

impl Handler for EchoHandler {
    fn call(
        self: Arc<Self>,
        _from: NodeId,
        _lane: Lane,
        request: Bytes,
        _deadline: Instant,
    ) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(async move { Some(request) })
    }

    fn notify(&self, _from: NodeId, _lane: Lane, _payload: Bytes) {}

    fn on_peer_event(&self, event: PeerEvent) {
        if let PeerEvent::Connected(_) = event {
            self.connected.notify_one();
        }
    }
}

fn identity(issuer: &CertifiedIssuer<'static, KeyPair>, node: NodeId) -> Identity {
    let key = KeyPair::generate().expect("failed to generate a key pair");
    let params = CertificateParams::new(vec![node_dns_name(node, CLUSTER_ID)]).expect("node DNS names are valid");
    let certificate = params.signed_by(&key, issuer).expect("failed to sign the node certificate");
    let (chain, key) = (certificate.pem(), key.serialize_pem());
    Identity::from_pem(chain.as_bytes(), key.as_bytes(), issuer.pem().as_bytes())
        .expect("the generated certificate and key are valid PEM")
}

fn bind(issuer: &CertifiedIssuer<'static, KeyPair>, node: NodeId) -> Arc<QuicNetwork> {
    let config = QuicConfig {
        node,
        cluster_id: CLUSTER_ID,
        listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        identity: identity(issuer, node),
        limits: QuicLimits::default(),
        capabilities: Capabilities::new(1, 0),
    };
    QuicNetwork::bind(config).expect("failed to bind a loopback port")
}

/// Returns two connected nodes that echo every request.
pub async fn connect() -> (Arc<QuicNetwork>, Arc<QuicNetwork>) {
    let mut params = CertificateParams::new(Vec::new()).expect("an empty list of names is valid");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("failed to generate a key pair");
    let issuer = CertifiedIssuer::self_signed(params, key).expect("failed to create the CA certificate");
    let (first, second) = (bind(&issuer, NodeId(1)), bind(&issuer, NodeId(2)));
    let handlers = [Arc::new(EchoHandler::default()), Arc::new(EchoHandler::default())];
    first.serve(Arc::clone(&handlers[0]) as _);
    second.serve(Arc::clone(&handlers[1]) as _);
    first.set_peers(vec![(NodeId(2), second.local_addr().to_string())]);
    second.set_peers(vec![(NodeId(1), first.local_addr().to_string())]);
    for handler in &handlers {
        timeout(CONNECT_TIMEOUT, handler.connected.notified()).await.expect("the nodes should connect before the timeout");
    }
    (first, second)
}
