//! Tests that a misbehaving peer is disconnected with the right close code, and that other peers
//! are not affected.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use crate::support::{
    Harness, Observed, QuicHarness, TEST_TIMEOUT,
    certs::TestCa,
    harness::{CLUSTER, TestNode},
    raw::{RawHello, RawPeer},
    test_deadline, wait_for,
};
use bytes::Bytes;
use futures_util::future::join_all;
use heliograph_transport::{Lane, NodeId, PeerEvent, identity::node_dns_name};
use quinn::ConnectionError;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream, UdpSocket},
    time::{sleep, timeout},
};

/// The id of the node to which the tests send invalid traffic.
const TARGET: NodeId = NodeId(3);
const HONEST: u16 = 2;
const ATTACKER: u16 = 1;

struct Fixture {
    harness: QuicHarness,
    target: TestNode,
    honest: TestNode,
}

impl Fixture {
    async fn new() -> Self {
        let mut harness = QuicHarness::new(1_000);
        let mut target = harness.start_node(TARGET.0, &[]);
        let mut honest = harness.start_node(HONEST, &[TARGET.0]);
        let unreachable_address = "127.0.0.1:9";
        target.network.set_peers(vec![
            (honest.id, harness.address(honest.id)),
            (NodeId(ATTACKER), unreachable_address.to_owned()),
        ]);
        target.wait_for_event(PeerEvent::Connected(honest.id)).await;
        honest.wait_for_event(PeerEvent::Connected(TARGET)).await;
        Self { harness, target, honest }
    }

    /// Opens a plain QUIC connection to the node under test, using the certificate of node `id`. No
    /// handshake frame is sent yet.
    async fn connect_raw(&self, id: u16) -> RawPeer {
        let identity = self.harness.ca().issue_for_node(NodeId(id), CLUSTER);
        RawPeer::connect(&identity, Some(&identity), TARGET, self.harness.socket_address(TARGET))
            .await
            .unwrap()
    }

    /// Sends a handshake frame that the node under test is expected to reject. Returns
    /// the code and the reason with which that node closes the connection.
    async fn rejection_with_reason(&self, id: u16, hello: &[u8]) -> (u64, String) {
        let raw = self.connect_raw(id).await;
        let _server_hello = raw.send_hello(hello).await;
        raw.closed().await
    }

    /// Sends a handshake and returns the close code of its rejection.
    async fn rejection_code(&self, id: u16, hello: &[u8]) -> u64 {
        let raw = self.connect_raw(id).await;
        let _server_hello = raw.send_hello(hello).await;
        raw.close_code().await
    }

    /// Opens a tripwire to the node under test, and waits until that node has accepted `token`.
    async fn open_tripwire(&self, token: [u8; 32]) -> TcpStream {
        let mut stream = TcpStream::connect(self.harness.socket_address(TARGET)).await.unwrap();
        stream.write_all(&[b"HGTW\x01", &token[..]].concat()).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), b'K');
        stream
    }

    /// Asserts that the honest peer is still served on its original connection.
    async fn assert_honest_peer_unaffected(&mut self) {
        let request = Bytes::from_static(b"still there");
        for lane in [Lane::Urgent, Lane::Shared(1)] {
            let response =
                self.honest.network.call(TARGET, lane, request.clone(), test_deadline()).await;
            assert_eq!(response.unwrap(), request);
        }
        let disconnected = Observed::Peer(PeerEvent::Disconnected(TARGET));
        while let Ok(observed) = self.honest.observed.try_recv() {
            assert_ne!(observed, disconnected);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_hello_is_rejected_with_close_code() {
    let mut fixture = Fixture::new().await;
    let valid = RawHello::new(ATTACKER);
    let cases = [
        ("version", ATTACKER, RawHello { version: 3, ..valid }.encode(), 16),
        ("cluster", ATTACKER, RawHello { cluster_id: [0; 16], ..valid }.encode(), 17),
        ("wrong node id", ATTACKER, RawHello::new(HONEST).encode(), 18),
        ("higher id that is not a peer", 5, RawHello::new(5).encode(), 2),
        ("own id", TARGET.0, RawHello::new(TARGET.0).encode(), 2),
        ("not a peer", 0, RawHello::new(0).encode(), 2),
        ("empty", ATTACKER, vec![0, 0], 21),
        ("too long", ATTACKER, vec![0xff, 0xff], 21),
        ("wrong length", ATTACKER, vec![0, 2, 2, 1], 21),
    ];
    for (name, id, hello, code) in cases {
        assert_eq!(fixture.rejection_code(id, &hello).await, code, "{name}");
    }
    fixture.assert_honest_peer_unaffected().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_capabilities_are_rejected_with_close_code() {
    let mut fixture = Fixture::new().await;
    let hello = RawHello::new(ATTACKER);
    let (code, reason) = fixture.rejection_with_reason(ATTACKER, &hello.encode_with(7, 9, 1)).await;
    assert_eq!(code, 23);
    assert!(
        reason.contains("2 to 2") && reason.contains("7 to 9"),
        "the reason should name both ranges: {reason}"
    );
    let duplicate = RawHello::new(HONEST);
    let (code, reason) =
        fixture.rejection_with_reason(HONEST, &duplicate.encode_with(1, 2, u64::MAX)).await;
    assert_eq!(code, 24, "{reason}");
    for (name, hello) in [
        ("missing capabilities", hello.encode_truncated()),
        ("first version", RawHello { version: 1, ..hello }.encode()),
        ("inverted version range", hello.encode_with(2, 1, 1)),
    ] {
        let (code, _) = fixture.rejection_with_reason(ATTACKER, &hello).await;
        assert!([16, 21].contains(&code), "{name}: {code}");
    }
    fixture.assert_honest_peer_unaffected().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_recovery_generation_is_rejected() {
    let fixture = Fixture::new().await;
    let hello = RawHello { generation: 5, ..RawHello::new(ATTACKER) };
    assert_eq!(fixture.rejection_code(ATTACKER, &hello.encode()).await, 25);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_untrusted_or_misnamed_certificate_is_rejected() {
    let mut fixture = Fixture::new().await;
    let address = fixture.harness.socket_address(TARGET);
    let roots = fixture.harness.ca().issue_for_node(NodeId(ATTACKER), CLUSTER);
    let foreign = TestCa::new().issue_for_node(NodeId(ATTACKER), CLUSTER);
    for identity in [None, Some(&foreign)] {
        let error = match RawPeer::connect(&roots, identity, TARGET, address).await {
            Err(error) => error,
            // In TLS 1.3, the client's handshake can succeed before the server has checked the
            // client's certificate. The rejection then arrives as a connection close.
            Ok(raw) => timeout(TEST_TIMEOUT, raw.connection.closed()).await.unwrap(),
        };
        assert!(matches!(error, ConnectionError::ConnectionClosed(_)), "{error:?}");
    }
    let names = [
        vec!["n1.example.org".to_owned()],
        vec![node_dns_name(NodeId(ATTACKER), [9; 16])],
        vec![node_dns_name(NodeId(ATTACKER), CLUSTER), node_dns_name(NodeId(HONEST), CLUSTER)],
    ];
    for names in names {
        let identity = fixture.harness.ca().issue(names);
        let raw = RawPeer::connect(&roots, Some(&identity), TARGET, address).await.unwrap();
        assert_eq!(raw.close_code().await, 18);
    }
    fixture.assert_honest_peer_unaffected().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dial_to_wrong_node_does_not_connect() {
    let mut harness = QuicHarness::new(10);
    let mut one = harness.start_node(1, &[]);
    let _two = harness.start_node(2, &[1]);
    // Give node 1 a wrong address for node 3, at which node 2 is listening.
    one.network.set_peers(vec![(NodeId(3), harness.address(NodeId(2)))]);
    let connected = timeout(Duration::from_millis(500), one.observed.recv()).await;
    assert!(connected.is_err(), "{connected:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_client_is_closed_after_handshake_timeout() {
    let mut fixture = Fixture::new().await;
    let raw = fixture.connect_raw(ATTACKER).await;
    assert_eq!(raw.close_code().await, 22);
    fixture.assert_honest_peer_unaffected().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_frame_closes_connection_with_close_code() {
    let mut fixture = Fixture::new().await;
    let header = |length: u32, version: u8, kind: u8| {
        let mut bytes = length.to_be_bytes().to_vec();
        bytes.extend([version, kind]);
        bytes.extend([0; 12]);
        bytes
    };
    let cases = [
        ("oversized", header(14 + 4 * 1024 * 1024 + 1, 1, 3), 32),
        ("huge", header(u32::MAX, 1, 3), 32),
        ("too short", header(13, 1, 3), 32),
        ("version", header(14, 2, 3), 33),
        ("kind", header(14, 1, 4), 34),
    ];
    for (name, bytes, code) in cases {
        let raw = fixture.connect_raw(ATTACKER).await;
        let mut lanes = raw.establish(ATTACKER).await;
        fixture.target.wait_for_event(PeerEvent::Connected(NodeId(ATTACKER))).await;
        lanes[3].0.write_all(&bytes).await.unwrap();
        assert_eq!(raw.close_code().await, code, "{name}");
        fixture.target.wait_for_event(PeerEvent::Disconnected(NodeId(ATTACKER))).await;
    }
    fixture.assert_honest_peer_unaffected().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finished_lane_or_extra_stream_closes_connection() {
    let mut fixture = Fixture::new().await;
    let raw = fixture.connect_raw(ATTACKER).await;
    let mut lanes = raw.establish(ATTACKER).await;
    lanes[2].0.finish().unwrap();
    assert_eq!(raw.close_code().await, 35);

    let raw = fixture.connect_raw(ATTACKER).await;
    let _lanes = raw.establish(ATTACKER).await;
    let mut extra_streams = Vec::new();
    let flood = async {
        while let Ok((mut send, recv)) = raw.connection.open_bi().await {
            if send.write_all(b"more").await.is_err() {
                break;
            }
            extra_streams.push((send, recv));
        }
    };
    timeout(TEST_TIMEOUT, flood).await.expect("the target should close the connection");
    assert_eq!(raw.close_code().await, 36);
    fixture.assert_honest_peer_unaffected().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_connection_replaces_old_connection() {
    let mut fixture = Fixture::new().await;
    let first = fixture.connect_raw(ATTACKER).await;
    let _lanes = first.establish(ATTACKER).await;
    fixture.target.wait_for_event(PeerEvent::Connected(NodeId(ATTACKER))).await;
    let second = fixture.connect_raw(ATTACKER).await;
    let _more_lanes = second.establish(ATTACKER).await;
    assert_eq!(first.close_code().await, 1);
    for event in [PeerEvent::Disconnected(NodeId(ATTACKER)), PeerEvent::Connected(NodeId(ATTACKER))]
    {
        let observed = wait_for(&mut fixture.target.observed, |observed| {
            matches!(observed, Observed::Peer(_))
        })
        .await;
        assert_eq!(observed, Observed::Peer(event));
    }
    assert!(second.connection.close_reason().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_garbage_does_not_affect_other_peers() {
    let mut fixture = Fixture::new().await;
    let seed: u64 = 0x5eed;
    let mut rng = StdRng::seed_from_u64(seed);
    for round in 0..40 {
        let raw = fixture.connect_raw(ATTACKER).await;
        if rng.random_bool(0.3) {
            let mut hello = RawHello::new(ATTACKER).encode();
            let offset = rng.random_range(0..hello.len());
            hello[offset] ^= rng.random_range(1..=255u8);
            let mut server_hello = raw.send_hello(&hello).await;
            // The target may reject the corrupted handshake, accept it or wait for more data. Any
            // result is fine, as long as the next round of the test still works.
            let _ = timeout(Duration::from_millis(50), server_hello.read_to_end(1_000)).await;
            continue;
        }
        let mut lanes = raw.establish(ATTACKER).await;
        for _ in 0..rng.random_range(1..20) {
            let lane = rng.random_range(0..lanes.len());
            let mut bytes = vec![0; rng.random_range(1..3_000)];
            rng.fill(&mut bytes[..]);
            if rng.random_bool(0.7) {
                // Put a valid frame header at the start of the random bytes. The node under test
                // then accepts the header, and goes on to process random payloads, request ids and
                // replies.
                let length = (bytes.len().max(18) - 4) as u32;
                bytes.resize(length as usize + 4, 0);
                bytes[..4].copy_from_slice(&length.to_be_bytes());
                bytes[4] = 1;
                bytes[5] = rng.random_range(0..4);
            }
            if lanes[lane].0.write_all(&bytes).await.is_err() {
                break;
            }
        }
        if let Some(reason) = raw.connection.close_reason() {
            let ConnectionError::ApplicationClosed(close) = reason else {
                panic!("seed {seed} round {round}: {reason}");
            };
            let code = close.error_code.into_inner();
            assert!((32..48).contains(&code), "seed {seed} round {round}: {code}");
        }
        fixture.assert_honest_peer_unaffected().await;
    }
}

/// Asserts that the other end sends the goodbye byte. Without it, a peer would report a crash.
async fn assert_receives_goodbye(mut tripwire: TcpStream) {
    let byte = timeout(TEST_TIMEOUT, tripwire.read_u8()).await.unwrap();
    assert_eq!(byte.map_err(|error| error.kind()), Ok(b'B'));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_node_says_goodbye_when_peer_closes_tripwire_first() {
    let fixture = Fixture::new().await;
    let raw = fixture.connect_raw(ATTACKER).await;
    let mut tripwire = fixture.open_tripwire(raw.handshake(ATTACKER).await).await;
    let _lanes = raw.open_lanes().await;
    tripwire.write_all(b"B").await.unwrap();
    assert_receives_goodbye(tripwire).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_node_says_goodbye_when_handshake_fails_after_tripwire_opened() {
    let fixture = Fixture::new().await;
    let raw = fixture.connect_raw(ATTACKER).await;
    let tripwire = fixture.open_tripwire(raw.handshake(ATTACKER).await).await;
    raw.connection.close(0u8.into(), b"");
    assert_receives_goodbye(tripwire).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_tripwire_connections_are_dropped() {
    let mut fixture = Fixture::new().await;
    let address = fixture.harness.socket_address(TARGET);
    let mut garbage = TcpStream::connect(address).await.unwrap();
    garbage.write_all(&[0x16; 37]).await.unwrap();
    let mut unknown_token = TcpStream::connect(address).await.unwrap();
    let mut hello = b"HGTW\x01".to_vec();
    hello.extend([0; 32]);
    unknown_token.write_all(&hello).await.unwrap();
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(address).await.unwrap());
    }
    silent.extend([garbage, unknown_token]);
    for mut stream in silent {
        let result = timeout(TEST_TIMEOUT, stream.read_u8())
            .await
            .expect("the target should drop the connection");
        assert!(result.is_err());
    }
    // After the invalid TCP connections, crash detection must still work for a real peer. Connect a
    // peer, stop it, and expect the target to report its exit.
    let late = fixture.harness.start_node(ATTACKER, &[TARGET.0]);
    fixture.target.wait_for_event(PeerEvent::Connected(late.id)).await;
    late.network.shutdown().await;
    fixture.target.wait_for_event(PeerEvent::TripwireBroken(late.id)).await;
    fixture.assert_honest_peer_unaffected().await;
}

/// Stalls a QUIC handshake and a tripwire handshake from each of `sources`, and then asserts that
/// `victim` can connect. Each value is the last byte of a loopback address. 8 is a member's,
/// and the same member has earlier connected from 7.
async fn assert_connects_despite_stalled_handshakes(sources: Vec<u8>, victim: u8) {
    let fixture = Fixture::new().await;
    let honest = (fixture.honest.id, fixture.harness.address(fixture.honest.id));
    fixture.target.network.set_peers(vec![honest, (NodeId(ATTACKER), "127.0.0.8:9".to_owned())]);
    let identity = fixture.harness.ca().issue_for_node(NodeId(ATTACKER), CLUSTER);
    let address = fixture.harness.socket_address(TARGET);
    let ip = |last_byte: u8| Ipv4Addr::new(127, 0, 0, last_byte);
    let quic =
        |source: u8| RawPeer::connect_from(ip(source), &identity, Some(&identity), TARGET, address);
    let tcp = |source: u8| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((ip(source), 0).into()).unwrap();
        socket.connect(address)
    };
    quic(7).await.unwrap().handshake(ATTACKER).await;
    let _stalled_quic = join_all(sources.iter().copied().map(quic)).await;
    let _stalled_tcp = join_all(sources.iter().copied().map(tcp)).await;

    let raw = quic(victim).await.expect("a handshake slot should be free");
    let token = raw.handshake(ATTACKER).await;
    let mut tripwire = tcp(victim).await.unwrap();
    tripwire.write_all(&[b"HGTW\x01", &token[..]].concat()).await.unwrap();
    assert_eq!(tripwire.read_u8().await.unwrap(), b'K');
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_handshakes_of_one_address_leave_slots_for_unknown_nodes() {
    assert_connects_despite_stalled_handshakes(vec![9; 80], 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_handshakes_of_many_addresses_leave_slots_for_members() {
    assert_connects_despite_stalled_handshakes((100..180).collect(), 8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_handshakes_of_many_addresses_leave_slots_for_members_behind_nat() {
    assert_connects_despite_stalled_handshakes((100..180).collect(), 7).await;
}

/// Forwards datagrams between one client and `node`, and delays those of the client by 400 ms.
async fn forward_slowly(socket: Arc<UdpSocket>, node: SocketAddr) {
    let (mut client, mut buffer) = (node, vec![0; 8192]);
    while let Ok((bytes, from)) = socket.recv_from(&mut buffer).await {
        client = if from == node { client } else { from };
        let (to, delay_ms) = if from == node { (client, 0) } else { (node, 400) };
        let (socket, datagram) = (Arc::clone(&socket), buffer[..bytes].to_vec());
        tokio::spawn(async move {
            sleep(Duration::from_millis(delay_ms)).await;
            let _ = socket.send_to(&datagram, to).await;
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_handshake_holds_its_slot_until_the_connection_is_freed() {
    let fixture = Fixture::new().await;
    let identity = &fixture.harness.ca().issue_for_node(NodeId(ATTACKER), CLUSTER);
    let (source, address) = (Ipv4Addr::new(127, 0, 0, 9), fixture.harness.socket_address(TARGET));
    // With this round-trip time, quinn keeps each closed connection for over 3 s.
    let fail_handshake = |_| async move {
        let proxy = Arc::new(UdpSocket::bind((source, 0)).await.unwrap());
        let proxy_address = proxy.local_addr().unwrap();
        tokio::spawn(forward_slowly(proxy, address));
        if let Ok(raw) = RawPeer::connect(identity, None, TARGET, proxy_address).await {
            raw.connection.closed().await;
        }
    };
    timeout(TEST_TIMEOUT, join_all((0..8).map(fail_handshake))).await.unwrap();
    let connect = || RawPeer::connect_from(source, identity, Some(identity), TARGET, address);
    assert!(connect().await.is_err(), "the closed connections should still count");
    timeout(TEST_TIMEOUT, async { while connect().await.is_err() {} }).await.unwrap();
}

/// Returns the client's keys for Initial packets to the connection id `id` (RFC 9001, section 5.2).
fn initial_keys(id: &[u8]) -> rustls::quic::Keys {
    let suite = rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().unwrap();
    suite.quic_suite().unwrap().keys(id, rustls::Side::Client, rustls::quic::Version::V1)
}

/// Sends an Initial packet without a source connection id, and returns the response.
async fn send_initial(socket: &UdpSocket, id: &[u8], token: &[u8], frames: &[u8]) -> Vec<u8> {
    let integer = |value: usize| (0x4000 | u16::try_from(value).unwrap()).to_be_bytes();
    let (keys, mut payload) = (initial_keys(id).local, frames.to_vec());
    payload.resize(1_200, 0);
    let start = [0xc0, 0, 0, 0, 1, u8::try_from(id.len()).unwrap()];
    let (token_length, length) = (integer(token.len()), integer(1 + payload.len() + 16));
    let mut header = [&start[..], id, &[0], &token_length, token, &length, &[0]].concat();
    let tag = keys.packet.encrypt_in_place(0, &header, &mut payload).unwrap();
    let (flags, rest) = header.split_first_mut().unwrap();
    let number = rest.last_chunk_mut::<1>().unwrap();
    keys.header.encrypt_in_place(&payload[3..19], flags, number).unwrap();
    socket.send(&[&header[..], &payload, tag.as_ref()].concat()).await.unwrap();
    let mut response = vec![0; 2_000];
    let length = timeout(TEST_TIMEOUT, socket.recv(&mut response)).await.unwrap().unwrap();
    response[..length].to_vec()
}

#[tokio::test]
async fn handshake_packet_full_of_tiny_frames_is_refused() {
    const ACK: [u8; 2] = [0x02, 0x03];
    const CONNECTION_CLOSE: [u8; 1] = [0x1c];
    let fixture = Fixture::new().await;
    for (count, expected) in [(20, &ACK[..]), (200, &CONNECTION_CLOSE)] {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.connect(fixture.harness.socket_address(TARGET)).await.unwrap();
        let retry = send_initial(&socket, &[7; 8], &[], &[0x01]).await;
        let (id, token) = retry[7..retry.len() - 16].split_at(retry[6].into());
        let one_crypto_byte = [0x06, 1, 1, b'x'];
        let mut response = send_initial(&socket, id, token, &one_crypto_byte.repeat(count)).await;

        // The source connection id is followed by an empty token, a length and a packet number.
        let (keys, number_at) = (initial_keys(id).remote, 7 + usize::from(response[6]) + 3);
        let (header, payload) = response.split_at_mut(number_at + 1);
        let (flags, rest) = header.split_first_mut().unwrap();
        keys.header.decrypt_in_place(&payload[3..19], flags, &mut rest[number_at - 1..]).unwrap();
        let frames = keys.packet.decrypt_in_place(header[number_at].into(), header, payload);
        assert!(expected.contains(&frames.unwrap()[0]), "wrong response to {count} frames");
    }
}
