//! Two nodes in one process, for measurements: loopback, mutual TLS.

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

/// Answers with the request.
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
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(vec![node_dns_name(node, CLUSTER_ID)]).expect("a name");
    let certificate = params.signed_by(&key, issuer).expect("a certificate");
    let (chain, key) = (certificate.pem(), key.serialize_pem());
    Identity::from_pem(chain.as_bytes(), key.as_bytes(), issuer.pem().as_bytes())
        .expect("an identity")
}

fn bind(issuer: &CertifiedIssuer<'static, KeyPair>, node: NodeId) -> Arc<QuicNetwork> {
    let config = QuicConfig {
        node,
        cluster_id: CLUSTER_ID,
        incarnation: 1,
        listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        identity: identity(issuer, node),
        limits: QuicLimits::default(),
        capabilities: Capabilities::new(1, 0),
    };
    QuicNetwork::bind(config).expect("loopback is there")
}

/// Two nodes that are connected, each of which answers with the request.
pub async fn connect() -> (Arc<QuicNetwork>, Arc<QuicNetwork>) {
    let mut params = CertificateParams::new(Vec::new()).expect("no names");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("a key");
    let issuer = CertifiedIssuer::self_signed(params, key).expect("an authority");
    let (first, second) = (bind(&issuer, NodeId(1)), bind(&issuer, NodeId(2)));
    let handlers = [Arc::new(EchoHandler::default()), Arc::new(EchoHandler::default())];
    first.serve(Arc::clone(&handlers[0]) as _);
    second.serve(Arc::clone(&handlers[1]) as _);
    first.set_peers(vec![(NodeId(2), second.local_addr().to_string())]);
    second.set_peers(vec![(NodeId(1), first.local_addr().to_string())]);
    for handler in &handlers {
        timeout(CONNECT_TIMEOUT, handler.connected.notified()).await.expect("they connect");
    }
    (first, second)
}
