//! Tests specific to the QUIC network: addresses, identities and shutdown.

use std::sync::Arc;

use crate::support::{
    Harness, Observed, QuicHarness, TestHandler,
    certs::TestCa,
    harness::{CLUSTER, connected_pair, test_capabilities},
    test_deadline,
};
use bytes::Bytes;
use heliograph_transport::{
    BindError, BoxFuture, CallError, Capabilities, Handler, Identity, IdentityError, Lane,
    MAX_TRANSFER_WINDOW_BYTES, Network, NodeId, PeerEvent, QuicConfig, QuicLimits, QuicNetwork,
};
use tokio::time::{Instant, timeout_at};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_connects_by_hostname_and_after_address_change() {
    let mut harness = QuicHarness::new(10);
    let mut one = harness.start_node(1, &[]);
    let two = harness.start_node(2, &[1]);
    let port = harness.socket_address(two.id).port();
    one.network.set_peers(vec![(two.id, format!("localhost:{port}"))]);
    one.wait_for_event(PeerEvent::Connected(two.id)).await;
    two.network.shutdown().await;
    one.wait_for_event(PeerEvent::Disconnected(two.id)).await;

    // Restart node 2 on a different port.
    let mut other_harness = QuicHarness::with_ca(harness.into_ca(), 10);
    let mut two = other_harness.start_node(2, &[]);
    two.network.set_peers(vec![(one.id, "127.0.0.1:9".to_owned())]);
    other_harness.set_peers(&one, &[2]);
    one.wait_for_event(PeerEvent::Connected(two.id)).await;
    two.wait_for_event(PeerEvent::Connected(one.id)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_working_address_on_either_node_connects_both_lanes() {
    for (dialer, other) in [(1, 2), (2, 1)] {
        let mut harness = QuicHarness::new(10);
        let (mut dialer, mut other) =
            (harness.start_node(dialer, &[]), harness.start_node(other, &[]));
        let outdated = || "127.0.0.1:9".to_owned();
        other.network.set_peers(vec![(dialer.id, outdated())]);
        dialer
            .network
            .set_peers(vec![(other.id, harness.address(other.id)), (other.id, outdated())]);
        dialer.wait_for_event(PeerEvent::Connected(other.id)).await;
        other.wait_for_event(PeerEvent::Connected(dialer.id)).await;
        let deadline = test_deadline();
        while other.network.call(dialer.id, Lane::Bulk, Bytes::new(), deadline).await.is_err() {
            assert!(Instant::now() < deadline, "no bulk connection");
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_dial_each_other_at_once_keep_their_first_connection() {
    for _ in 0..10 {
        let mut harness = QuicHarness::new(10);
        let (mut one, mut two) = (harness.start_node(1, &[]), harness.start_node(2, &[]));
        harness.set_peers(&one, &[2]);
        harness.set_peers(&two, &[1]);
        one.wait_for_event(PeerEvent::Connected(two.id)).await;
        two.wait_for_event(PeerEvent::Connected(one.id)).await;
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        assert!(one.observed.try_recv().is_err() && two.observed.try_recv().is_err());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewed_identity_applies_only_to_new_connections() {
    let mut harness = QuicHarness::new(10);
    let renewed = harness.bind_with(NodeId(5), QuicLimits::default(), test_capabilities());
    let (handler, _observed) = TestHandler::new();
    renewed.serve(handler as _);
    let mut old = harness.start_node(2, &[5]);
    let mut peers = vec![(old.id, harness.address(old.id))];
    renewed.set_peers(peers.clone());
    old.wait_for_event(PeerEvent::Connected(NodeId(5))).await;

    // Create a second CA for the node's new identity. That identity is signed by the second CA and
    // trusts no other CA.
    let mut new_ca_harness = QuicHarness::new(10);
    let other_identity = new_ca_harness.ca().issue_for_node(NodeId(9), CLUSTER);
    let error = renewed.renew_identity(&other_identity).unwrap_err();
    assert!(matches!(error, BindError::Identity(IdentityError::NodeMismatch { .. })), "{error}");
    renewed.renew_identity(&new_ca_harness.ca().issue_for_node(NodeId(5), CLUSTER)).unwrap();

    // After its renewal, node 5 must connect to peers that use the new CA. Test both directions:
    // node 3 connects to node 5, and node 5 connects to node 7.
    for id in [3, 7] {
        let mut new = new_ca_harness.start_node(id, &[]);
        new.network.set_peers(vec![(NodeId(5), harness.address(NodeId(5)))]);
        peers.push((new.id, new_ca_harness.address(new.id)));
        renewed.set_peers(peers.clone());
        new.wait_for_event(PeerEvent::Connected(NodeId(5))).await;
        let call = renewed.call(old.id, Lane::Urgent, Bytes::new(), test_deadline()).await;
        assert!(call.is_ok(), "the old connection should stay open: {call:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_releases_handler_and_port() {
    let mut harness = QuicHarness::new(10);
    let (one, two) = connected_pair(&mut harness).await;
    let handler = Arc::downgrade(&one.handler);
    one.network.shutdown().await;
    drop(one);
    assert!(handler.upgrade().is_none());
    drop(two);
    // Bind both nodes' addresses again. This panics if the stopped networks have not released their
    // ports.
    harness.network(NodeId(1));
    harness.network(NodeId(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_panic_fails_only_that_call() {
    let (one, mut two) = connected_pair(&mut QuicHarness::new(10)).await;
    let lane = Lane::Shared(3);
    // Make 20 calls that panic, which is more than the limit of 10 concurrent calls. This checks
    // that a call that panicked no longer counts toward the limit.
    for _ in 0..20 {
        one.network.notify(two.id, lane, Bytes::from_static(b"panic")).unwrap();
        let call = one.network.call(two.id, lane, Bytes::from_static(b"panic"), test_deadline());
        let error = call.await.unwrap_err();
        assert!(matches!(error, CallError::ConnectionLost(NodeId(2))), "{error:?}");
    }
    let response =
        one.network.call(two.id, lane, Bytes::from_static(b"and on"), test_deadline()).await;
    assert_eq!(response.unwrap(), "and on");
    while let Ok(observed) = two.observed.try_recv() {
        assert!(
            !matches!(observed, Observed::Peer(PeerEvent::Disconnected(_))),
            "the connection should stay open"
        );
    }
}

/// A handler that panics when a peer connects.
struct PanickingHandler;

impl Handler for PanickingHandler {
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

    fn on_peer_event(&self, _: PeerEvent) {
        panic!("injected panic");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panic_in_peer_actor_fails_network() {
    let mut harness = QuicHarness::new(10);
    let network = harness.bind_with(NodeId(1), QuicLimits::default(), test_capabilities());
    network.serve(Arc::new(PanickingHandler));
    let two = harness.start_node(2, &[1]);
    network.set_peers(vec![(two.id, harness.address(two.id))]);
    assert_eq!(timeout_at(test_deadline(), network.failed()).await, Ok("peer-actor"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_fail_after_shutdown() {
    let (one, two) = connected_pair(&mut QuicHarness::new(10)).await;
    one.network.shutdown().await;
    one.network.shutdown().await;
    one.network.set_peers(vec![(two.id, "127.0.0.1:9".to_owned())]);
    assert!(!one.network.is_connected(two.id));
    let call = one.network.call(two.id, Lane::Urgent, Bytes::new(), test_deadline()).await;
    assert!(call.unwrap_err().is_unprocessed());
}

fn bind(node: u16, identity: Identity) -> Result<Arc<QuicNetwork>, BindError> {
    QuicNetwork::bind(QuicConfig {
        node: NodeId(node),
        cluster_id: CLUSTER,
        listen: "127.0.0.1:0".parse().unwrap(),
        identity,
        limits: QuicLimits::default(),
        capabilities: Capabilities::new(1, 0),
    })
}

#[tokio::test]
async fn bind_rejects_mismatched_identity() {
    let authority = TestCa::new();
    let other = bind(1, authority.issue_for_node(NodeId(2), CLUSTER)).err().unwrap();
    let BindError::Identity(IdentityError::NodeMismatch { expected, found }) = other else {
        panic!("{other}");
    };
    assert_eq!((expected, found), (NodeId(1), NodeId(2)));
    let cluster = bind(1, authority.issue_for_node(NodeId(1), [0; 16])).err().unwrap();
    assert!(matches!(cluster, BindError::Identity(IdentityError::NoNodeName)), "{cluster}");

    let mut mixed = authority.issue_for_node(NodeId(1), CLUSTER);
    mixed.key = authority.issue_for_node(NodeId(1), CLUSTER).key;
    let mixed = bind(1, mixed).err().unwrap();
    assert!(matches!(mixed, BindError::Tls(_)), "{mixed}");

    let mut rootless = authority.issue_for_node(NodeId(1), CLUSTER);
    rootless.roots.clear();
    let rootless = bind(1, rootless).err().unwrap();
    assert!(matches!(rootless, BindError::Roots(_)), "{rootless}");
}

#[tokio::test]
async fn bind_fails_when_port_is_in_use() {
    let authority = TestCa::new();
    let first = bind(1, authority.issue_for_node(NodeId(1), CLUSTER)).unwrap();
    let second = QuicNetwork::bind(QuicConfig {
        node: NodeId(2),
        cluster_id: CLUSTER,
        listen: first.local_addr(),
        identity: authority.issue_for_node(NodeId(2), CLUSTER),
        limits: QuicLimits::default(),
        capabilities: Capabilities::new(1, 0),
    });
    assert!(matches!(second, Err(BindError::Socket { .. })));
    let (handler, _observed) = TestHandler::new();
    first.serve(handler);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_identity_connects_only_after_first_process_exits() {
    let mut harness = QuicHarness::new(10);
    let (one, mut two) = connected_pair(&mut harness).await;
    let address = harness.address(two.id);
    let authority = harness.into_ca();
    let mut other_harness = QuicHarness::with_ca(authority, 10);
    let mut duplicate = other_harness.start_node(1, &[]);
    duplicate.network.set_peers(vec![(two.id, address)]);
    let response =
        one.network.call(two.id, Lane::Urgent, Bytes::from_static(b"a"), test_deadline());
    assert_eq!(response.await.unwrap(), "a");
    one.network.shutdown().await;
    two.wait_for_event(PeerEvent::Disconnected(one.id)).await;
    duplicate.wait_for_event(PeerEvent::Connected(two.id)).await;
    two.wait_for_event(PeerEvent::Connected(one.id)).await;
}

/// Saturates the connection in both directions, so that every UDP batch has the maximum size. If
/// the kernel rejected such batches, the connection would stall.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saturated_connection_makes_progress() {
    const CALLS: u32 = 64;
    const BYTES: usize = 1 << 20;
    let (one, two) = connected_pair(&mut QuicHarness::new(CALLS as usize)).await;
    // First send enough small calls for QUIC's path MTU discovery to finish, so that the large
    // calls use packets of the maximum size.
    for _ in 0..200 {
        one.network
            .call(two.id, Lane::Urgent, Bytes::from_static(b"a"), test_deadline())
            .await
            .unwrap();
    }
    let payload = Bytes::from(vec![7; BYTES]);
    let calls = (0..CALLS).map(|lane| {
        let (network, payload) = (Arc::clone(&one.network), payload.clone());
        tokio::spawn(async move {
            network.call(NodeId(2), Lane::Shared(lane), payload, test_deadline()).await
        })
    });
    for call in calls.collect::<Vec<_>>() {
        assert_eq!(call.await.unwrap().unwrap().len(), BYTES);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probe_verifies_both_certificates_and_keeps_existing_connections() {
    use heliograph_transport::quic::{ProbeError, probe};

    let mut harness = QuicHarness::new(10);
    let (one, mut two) = connected_pair(&mut harness).await;
    let address = harness.socket_address(two.id);
    let identity = harness.ca().issue_for_node(one.id, CLUSTER);
    probe(&identity, CLUSTER, two.id, address).await.unwrap();

    let wrong_node = probe(&identity, CLUSTER, NodeId(9), address).await;
    assert!(matches!(wrong_node, Err(ProbeError::Rejected(_))), "{wrong_node:?}");
    // Probe with a certificate from another CA, but keep trusting the peer's CA. The rejection must
    // therefore come from the peer and not from the probe.
    let foreign =
        Identity { roots: identity.roots, ..TestCa::new().issue_for_node(one.id, CLUSTER) };
    let untrusted = probe(&foreign, CLUSTER, two.id, address).await;
    assert!(matches!(untrusted, Err(ProbeError::Rejected(_))), "{untrusted:?}");

    assert!(one.network.is_connected(two.id));
    assert!(two.observed.try_recv().is_err(), "the probe should not cause a peer event");
}

#[tokio::test]
async fn full_transfer_window_leaves_room_in_bulk_queue() {
    let (one, two) = connected_pair(&mut QuicHarness::new(100)).await;
    let call = |bytes| one.network.call(two.id, Lane::Bulk, vec![7; bytes].into(), test_deadline());
    let deadline = test_deadline();
    while call(0).await.is_err() {
        assert!(Instant::now() < deadline, "the bulk connection should be established");
        tokio::task::yield_now().await;
    }
    // The runtime has one thread, so all calls are queued before the first one is sent.
    let calls = (0..(MAX_TRANSFER_WINDOW_BYTES >> 20) + 2).map(|_| call(1 << 20));
    assert!(futures_util::future::join_all(calls).await.iter().all(Result::is_ok));
}
