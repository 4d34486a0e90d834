//! Tests for guest calls over QUIC.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_transport::{
    BoxFuture, GuestCallError, Handler, Identity, Lane, Network, NodeId, PeerEvent, QuicConfig,
    QuicLimits, QuicNetwork,
};
use tokio::time::Instant;

use crate::support::{
    certs::TestCa,
    harness::{CLUSTER, test_capabilities},
    test_deadline,
};

/// Responds to a guest call with the caller's id.
struct CallerId;

impl Handler for CallerId {
    fn call(
        self: Arc<Self>,
        _: NodeId,
        _: Lane,
        _: Bytes,
        _: Instant,
    ) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(async { None })
    }

    fn notify(&self, _: NodeId, _: Lane, _: Bytes) {}

    fn on_peer_event(&self, _: PeerEvent) {}

    fn guest_call(self: Arc<Self>, from: NodeId, _: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(async move { Some(from.to_string().into()) })
    }
}

fn start(node: u16, cluster_id: [u8; 16], identity: Identity) -> Arc<QuicNetwork> {
    let network = QuicNetwork::bind(QuicConfig {
        node: NodeId(node),
        cluster_id,
        listen: "127.0.0.1:0".parse().unwrap(),
        identity,
        limits: QuicLimits::default(),
        capabilities: test_capabilities(),
    });
    let network = network.unwrap();
    network.serve(Arc::new(CallerId));
    network
}

async fn call(from: &QuicNetwork, to: &QuicNetwork) -> Result<(NodeId, Bytes), GuestCallError> {
    from.call_as_guest(&to.local_addr().to_string(), Bytes::new(), test_deadline()).await
}

#[tokio::test]
async fn guest_call_authenticates_both_nodes_without_making_them_peers() {
    let ca = TestCa::new();
    let [seed, guest] = [1, 7].map(|id| start(id, CLUSTER, ca.issue_for_node(NodeId(id), CLUSTER)));
    assert_eq!(call(&guest, &seed).await, Ok((NodeId(1), "7".into())));
    assert_eq!(call(&seed, &seed).await, Ok((NodeId(1), "1".into())));
    assert!(!seed.is_connected(NodeId(7)) && !guest.is_connected(NodeId(1)));
}

#[tokio::test]
async fn guest_call_fails_in_both_directions_with_other_ca_or_cluster_id() {
    let (ca, other_cluster) = (TestCa::new(), [9; 16]);
    let seed = start(1, CLUSTER, ca.issue_for_node(NodeId(1), CLUSTER));
    // The stranger trusts the cluster's CA, so only the seed can reject the call.
    let roots = ca.issue_for_node(NodeId(2), CLUSTER).roots;
    let forged = Identity { roots, ..TestCa::new().issue_for_node(NodeId(2), CLUSTER) };
    let neighbor = ca.issue_for_node(NodeId(2), other_cluster);
    for stranger in [start(2, CLUSTER, forged), start(2, other_cluster, neighbor)] {
        for result in [call(&stranger, &seed).await, call(&seed, &stranger).await] {
            assert!(matches!(result, Err(GuestCallError::Rejected(_))), "{result:?}");
        }
    }
}
