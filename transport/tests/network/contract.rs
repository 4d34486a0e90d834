//! Contract tests that run against both the QUIC network and the simulated network.

use std::time::Duration;

use crate::support::{
    self, Harness, Observed, QuicHarness, SimHarness,
    harness::{connected_pair, test_capabilities},
    test_deadline, wait_for,
};
use bytes::Bytes;
use heliograph_transport::{
    CallError, Capabilities, Lane, MAX_FRAME_BYTES, MAX_PROTOCOL, NodeId, NotifyError, PeerEvent,
    ProtocolRange, SHARED_LANES,
};
use tokio::time::Instant;

/// Limit on concurrent calls per peer. It is high enough that only the tests of this limit reach
/// it.
const MAX_CALLS: usize = 1_000;

const LANES: [Lane; 4] =
    [Lane::Urgent, Lane::Shared(0), Lane::Shared(SHARED_LANES - 1), Lane::Bulk];

macro_rules! contract {
    ($($name:ident),* $(,)?) => {
        mod quic {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() {
                super::$name::<super::QuicHarness>().await;
            })*
        }
        mod simulated {
            $(#[tokio::test(start_paused = true)]
            async fn $name() {
                super::$name::<super::SimHarness>().await;
            })*
        }
    };
}

contract!(
    nodes_connect_only_with_equal_generations,
    call_succeeds_on_every_lane,
    notifications_on_one_lane_arrive_in_order,
    calls_on_one_lane_start_in_order,
    unknown_peer_is_not_connected,
    declined_call_returns_rejected,
    deadline_cancels_call_on_both_sides,
    call_with_expired_deadline_is_not_sent,
    payload_limit_is_enforced_exactly,
    oversized_response_fails_call_without_disconnecting,
    call_beyond_peer_capacity_returns_overloaded,
    responses_match_requests_despite_dropped_calls,
    peer_shutdown_and_restart_emit_events,
    removed_peer_stays_disconnected_until_added_again,
    no_peer_connects_before_serve,
    call_to_self_returns_not_connected,
    adjacent_releases_negotiate_common_protocol,
    peer_info_reports_remote_capabilities,
    round_trip_time_is_known_only_for_connected_peers,
);

/// Waits until the separate connection for large transfers (`Lane::Bulk`) to `peer` is established.
/// That connection emits no peer event, so this function retries a call until it succeeds.
async fn wait_for_bulk_lane(node: &support::harness::TestNode, peer: NodeId) {
    loop {
        let call =
            node.network.call(peer, Lane::Bulk, Bytes::from_static(b"settle"), test_deadline());
        match call.await {
            Ok(_) => return,
            Err(CallError::NotConnected(_)) => tokio::task::yield_now().await,
            Err(error) => panic!("{error}"),
        }
    }
}

async fn call_succeeds_on_every_lane<H: Harness>() {
    let (one, mut two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    wait_for_bulk_lane(&one, two.id).await;
    for lane in LANES {
        for (from, to) in [(&one, two.id), (&two, one.id)] {
            let request = Bytes::from(format!("{lane:?}"));
            let response = from.network.call(to, lane, request.clone(), test_deadline()).await;
            assert_eq!(response.unwrap(), request);
        }
        // Wait until node 2 has recorded this test's call. This skips the earlier calls that
        // `wait_for_bulk_lane` made.
        let call = Observed::Call(one.id, lane, Bytes::from(format!("{lane:?}")));
        wait_for(&mut two.observed, |observed| *observed == call).await;
    }
}

async fn notifications_on_one_lane_arrive_in_order<H: Harness>() {
    let (one, mut two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    wait_for_bulk_lane(&one, two.id).await;
    for lane in LANES {
        for number in 0..500u32 {
            // The QUIC network copies small payloads into a shared buffer and queues large payloads
            // separately. Mix both sizes, to check that the order is preserved.
            let mut payload = vec![0; if number % 50 == 0 { 20_000 } else { 4 }];
            payload[..4].copy_from_slice(&number.to_be_bytes());
            one.network.notify(two.id, lane, payload.into()).unwrap();
        }
        for number in 0..500u32 {
            let notification = wait_for(&mut two.observed, |observed| {
                matches!(observed, Observed::Notification(..))
            })
            .await;
            let Observed::Notification(from, observed_lane, payload) = notification else {
                unreachable!()
            };
            assert_eq!((from, observed_lane), (one.id, lane));
            assert_eq!(payload[..4], number.to_be_bytes());
        }
    }
}

async fn calls_on_one_lane_start_in_order<H: Harness>() {
    let (one, mut two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    let lane = Lane::Shared(SHARED_LANES + 3);
    let calls: Vec<_> = (0..100)
        .map(|number| {
            let request = Bytes::from(format!("wait {number}"));
            tokio::spawn(one.network.call(two.id, lane, request, test_deadline()))
        })
        .collect();
    for number in 0..100 {
        let started =
            wait_for(&mut two.observed, |observed| matches!(observed, Observed::Call(..))).await;
        let request = Bytes::from(format!("wait {number}"));
        assert_eq!(started, Observed::Call(one.id, Lane::Shared(3), request));
    }
    two.handler.release(100);
    for call in calls {
        call.await.unwrap().unwrap();
    }
}

async fn unknown_peer_is_not_connected<H: Harness>() {
    let (one, _two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    let unknown = NodeId(9);
    assert!(!one.network.is_connected(unknown));
    let call = one.network.call(unknown, Lane::Urgent, Bytes::new(), test_deadline()).await;
    assert!(matches!(call, Err(CallError::NotConnected(NodeId(9)))), "{call:?}");
    assert!(call.unwrap_err().is_unprocessed());
    let notification = one.network.notify(unknown, Lane::Urgent, Bytes::new());
    assert_eq!(notification, Err(NotifyError::NotConnected(unknown)));
}

async fn declined_call_returns_rejected<H: Harness>() {
    let (one, two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    let call =
        one.network.call(two.id, Lane::Urgent, Bytes::from_static(b"refuse"), test_deadline());
    let error = call.await.unwrap_err();
    assert!(matches!(error, CallError::Rejected(NodeId(2))), "{error:?}");
}

async fn deadline_cancels_call_on_both_sides<H: Harness>() {
    let (one, mut two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    let request = Bytes::from_static(b"wait for ever");
    let deadline = Instant::now() + Duration::from_millis(200);
    let error =
        one.network.call(two.id, Lane::Urgent, request.clone(), deadline).await.unwrap_err();
    assert!(Instant::now() >= deadline);
    assert!(matches!(error, CallError::DeadlineExceeded(NodeId(2))), "{error:?}");
    assert!(!error.is_unprocessed());
    wait_for(&mut two.observed, |observed| *observed == Observed::Dropped(request.clone())).await;
}

async fn call_with_expired_deadline_is_not_sent<H: Harness>() {
    let (one, mut two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    let late = Bytes::from_static(b"late");
    let call = one.network.call(two.id, Lane::Urgent, late, Instant::now()).await;
    assert!(matches!(call, Err(CallError::DeadlineExceeded(_))), "{call:?}");
    let next = Bytes::from_static(b"next");
    one.network.call(two.id, Lane::Urgent, next.clone(), test_deadline()).await.unwrap();
    let observed =
        wait_for(&mut two.observed, |observed| matches!(observed, Observed::Call(..))).await;
    assert_eq!(observed, Observed::Call(one.id, Lane::Urgent, next));
}

async fn payload_limit_is_enforced_exactly<H: Harness>() {
    let (one, two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    wait_for_bulk_lane(&one, two.id).await;
    for lane in LANES {
        let largest = Bytes::from(vec![7; MAX_FRAME_BYTES]);
        let response =
            one.network.call(two.id, lane, largest.clone(), test_deadline()).await.unwrap();
        assert!(response == largest);
        let larger = Bytes::from(vec![7; MAX_FRAME_BYTES + 1]);
        let call = one.network.call(two.id, lane, larger.clone(), test_deadline()).await;
        assert!(matches!(call, Err(CallError::TooLarge { .. })), "{call:?}");
        assert_eq!(one.network.notify(two.id, lane, larger), Err(NotifyError::TooLarge));
    }
}

async fn oversized_response_fails_call_without_disconnecting<H: Harness>() {
    let (one, two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    let call = one.network.call(two.id, Lane::Urgent, Bytes::from_static(b"huge"), test_deadline());
    let error = call.await.unwrap_err();
    assert!(matches!(error, CallError::ConnectionLost(NodeId(2))), "{error:?}");
    assert!(one.network.is_connected(two.id));
}

async fn call_beyond_peer_capacity_returns_overloaded<H: Harness>() {
    let (one, mut two) = connected_pair(&mut H::new(2)).await;
    let call = |request: &'static str| {
        one.network.call(
            two.id,
            Lane::Urgent,
            Bytes::from_static(request.as_bytes()),
            test_deadline(),
        )
    };
    let (first, second, third) = (call("wait 1"), call("wait 2"), call("wait 3"));
    let error = third.await.unwrap_err();
    assert!(matches!(error, CallError::Overloaded(NodeId(2))), "{error:?}");
    two.handler.release(2);
    first.await.unwrap();
    second.await.unwrap();
    call("after").await.unwrap();
    for request in ["wait 1", "wait 2", "after"] {
        let observed =
            wait_for(&mut two.observed, |observed| matches!(observed, Observed::Call(..))).await;
        assert_eq!(
            observed,
            Observed::Call(one.id, Lane::Urgent, Bytes::from_static(request.as_bytes()))
        );
    }
}

async fn responses_match_requests_despite_dropped_calls<H: Harness>() {
    let (one, mut two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    let mut retained = Vec::new();
    for number in 0..200u32 {
        let request = Bytes::from(format!("wait {number}"));
        let lane = Lane::Shared(number);
        let call = one.network.call(two.id, lane, request.clone(), test_deadline());
        if number % 2 == 0 {
            retained.push((request, call));
        } else {
            // The response to a dropped call must not reach another caller.
            drop(call);
        }
    }
    for _ in 0..200 {
        wait_for(&mut two.observed, |observed| matches!(observed, Observed::Call(..))).await;
    }
    two.handler.release(200);
    for (request, call) in retained {
        assert_eq!(call.await.unwrap(), request);
    }
}

async fn peer_shutdown_and_restart_emit_events<H: Harness>() {
    let mut harness = H::new(MAX_CALLS);
    let (mut one, two) = connected_pair(&mut harness).await;
    let in_flight =
        one.network.call(two.id, Lane::Urgent, Bytes::from_static(b"wait"), test_deadline());
    let outbound =
        two.network.call(one.id, Lane::Urgent, Bytes::from_static(b"wait"), test_deadline());
    two.network.shutdown().await;
    assert!(!two.network.is_connected(one.id));
    assert!(matches!(outbound.await, Err(CallError::ConnectionLost(_))));
    let error = in_flight.await.unwrap_err();
    assert!(matches!(error, CallError::ConnectionLost(NodeId(2))), "{error:?}");
    let mut events = Vec::new();
    for _ in 0..2 {
        events.push(
            wait_for(&mut one.observed, |observed| matches!(observed, Observed::Peer(_))).await,
        );
    }
    assert!(events.contains(&Observed::Peer(PeerEvent::Disconnected(two.id))), "{events:?}");
    assert!(events.contains(&Observed::Peer(PeerEvent::TripwireBroken(two.id))), "{events:?}");
    assert!(!one.network.is_connected(two.id));

    drop(two);
    let mut two = harness.start_node(2, &[1]);
    one.wait_for_event(PeerEvent::Connected(two.id)).await;
    two.wait_for_event(PeerEvent::Connected(one.id)).await;
    let again = Bytes::from_static(b"again");
    let response = two.network.call(one.id, Lane::Urgent, again.clone(), test_deadline()).await;
    assert_eq!(response.unwrap(), again);
}

async fn removed_peer_stays_disconnected_until_added_again<H: Harness>() {
    let mut harness = H::new(MAX_CALLS);
    let (mut one, mut two) = connected_pair(&mut harness).await;
    let in_flight =
        one.network.call(two.id, Lane::Urgent, Bytes::from_static(b"wait"), test_deadline());
    harness.set_peers(&two, &[]);
    for (node, peer) in [(&mut one, two.id), (&mut two, NodeId(1))] {
        // The peer was removed from the peer list, but its process is still running. Expect a
        // `Disconnected` event, and not `TripwireBroken`, which would report that the process has
        // exited.
        let event =
            wait_for(&mut node.observed, |observed| matches!(observed, Observed::Peer(_))).await;
        assert_eq!(event, Observed::Peer(PeerEvent::Disconnected(peer)));
    }
    assert!(matches!(in_flight.await, Err(CallError::ConnectionLost(_))));
    harness.set_peers(&two, &[1]);
    for (node, peer) in [(&mut one, two.id), (&mut two, NodeId(1))] {
        let event =
            wait_for(&mut node.observed, |observed| matches!(observed, Observed::Peer(_))).await;
        assert_eq!(event, Observed::Peer(PeerEvent::Connected(peer)));
    }
}

async fn no_peer_connects_before_serve<H: Harness>() {
    let mut harness = H::new(MAX_CALLS);
    let two = harness.network(NodeId(2));
    let mut one = harness.start_node(1, &[2]);
    two.set_peers(vec![(NodeId(1), harness.address(NodeId(1)))]);
    // Wait long enough for node 1 to make several connection attempts. The simulated network uses a
    // paused clock, so there the wait takes no real time.
    let attempts = tokio::time::timeout(Duration::from_millis(500), one.observed.recv());
    assert_eq!(attempts.await.ok(), None);
    let (handler, _observed) = support::TestHandler::new();
    two.serve(handler);
    one.wait_for_event(PeerEvent::Connected(NodeId(2))).await;
}

async fn call_to_self_returns_not_connected<H: Harness>() {
    let mut harness = H::new(MAX_CALLS);
    let one = harness.start_node(1, &[]);
    harness.set_peers(&one, &[1]);
    let call = one.network.call(one.id, Lane::Urgent, Bytes::new(), test_deadline()).await;
    assert!(matches!(call, Err(CallError::NotConnected(_))), "{call:?}");
}

async fn peer_info_reports_remote_capabilities<H: Harness>() {
    let (one, two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    for (node, peer) in [(&one, two.id), (&two, one.id)] {
        let info = node.network.peer_info(peer).unwrap();
        assert_eq!(info.protocol, MAX_PROTOCOL);
        assert_eq!(info.capabilities.features, test_capabilities().features);
        assert_ne!(info.capabilities.boot_id, 0);
        assert_eq!(&*info.capabilities.build, env!("CARGO_PKG_VERSION"));
        assert_eq!(node.network.peer_info(NodeId(9)), None);
    }
    assert_ne!(
        one.network.peer_info(two.id).unwrap().capabilities.boot_id,
        two.network.peer_info(one.id).unwrap().capabilities.boot_id
    );
}

async fn nodes_connect_only_with_equal_generations<H: Harness>() {
    let mut harness = H::new(MAX_CALLS);
    let (mut one, mut two) = connected_pair(&mut harness).await;
    one.network.set_generation(7);
    two.wait_for_event(PeerEvent::Disconnected(one.id)).await;
    harness.set_peers(&one, &[2]);
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!one.network.is_connected(two.id) && !two.network.is_connected(one.id));
    two.network.set_generation(7);
    harness.set_peers(&two, &[1]);
    one.wait_for_event(PeerEvent::Connected(two.id)).await;
}

async fn round_trip_time_is_known_only_for_connected_peers<H: Harness>() {
    let (one, two) = connected_pair(&mut H::new(MAX_CALLS)).await;
    let time = one.network.round_trip_time(two.id).unwrap();
    assert!(Duration::ZERO < time.minimum && time.minimum <= time.smoothed, "{time:?}");
    assert_eq!(one.network.round_trip_time(NodeId(9)), None);
}

/// Checks that a node of this release and a node that also supports an older protocol version agree
/// on a version. The test runs twice, so that each of the two nodes opens the connection once.
async fn adjacent_releases_negotiate_common_protocol<H: Harness>() {
    for older in [1, 2] {
        let mut harness = H::new(MAX_CALLS);
        let capabilities = |id| match id == older {
            true => {
                Capabilities { protocols: ProtocolRange { min: 1, max: 2 }, ..test_capabilities() }
            }
            false => test_capabilities(),
        };
        let mut one = harness.start_node_with(1, &[], capabilities(1));
        let mut two = harness.start_node_with(2, &[1], capabilities(2));
        harness.set_peers(&one, &[2]);
        one.wait_for_event(PeerEvent::Connected(two.id)).await;
        two.wait_for_event(PeerEvent::Connected(one.id)).await;
        wait_for_bulk_lane(&one, two.id).await;
        for (node, peer) in [(&one, two.id), (&two, one.id)] {
            let info = node.network.peer_info(peer).unwrap();
            assert_eq!(info.protocol, 2);
            assert_eq!(info.capabilities.features, test_capabilities().features);
            let request = Bytes::from_static(b"hello");
            let response =
                node.network.call(peer, Lane::Urgent, request.clone(), test_deadline()).await;
            assert_eq!(response.unwrap(), request);
        }
    }
}
