//! Tests that the backlog preserves messages across relay outages and bridge restarts.

use std::{
    fs,
    path::{Path, PathBuf},
};

use heliograph_mesh_wire::{
    plaintext::{INBOUND_TOPIC, STATUS_TOPIC},
    stream::{FromRadioPayload, ToRadioPayload},
};
use heliograph_testkit::eventually;
use serde_json::{Value, json};

use crate::support::{BridgeProcess, FakeRadio, FakeRelay, RADIO_ID, TEST_TIMEOUT, published};

#[tokio::test]
async fn backlog_is_delivered_in_order_after_relay_outage() {
    let dir = tempfile::tempdir().unwrap();
    let (radio, relay) = (FakeRadio::start().await, FakeRelay::start().await);
    let unreachable_url = "ws://127.0.0.1:1";
    let mut bridge = BridgeProcess::start(dir.path(), &radio.address(), unreachable_url, &[]);
    let mut radio_conn = radio.accept(true).await;
    for number in 0..40 {
        radio_conn.publish(number).await;
    }
    bridge.wait_for_log("Connection refused").await;
    // The bridge's reply to this frame proves that it has read all earlier frames.
    radio_conn.send(FromRadioPayload::Rebooted(true)).await;
    assert!(matches!(radio_conn.recv().await, ToRadioPayload::WantConfig(_)));
    bridge.stop().await;

    let bridge = BridgeProcess::start(dir.path(), &radio.address(), &relay.url(), &[]);
    let mut radio_conn = radio.accept(true).await;
    let mut relay_conn = relay.accept().await;
    for number in 0..30 {
        assert_eq!(relay_conn.recv_and_ack().await, published(number));
    }
    radio_conn.publish(40).await;
    assert_eq!(relay_conn.recv_publish().await.1, published(30));
    drop(relay_conn);
    // The new connection resends unacknowledged messages, and possibly some that were acknowledged
    // just before the disconnect.
    let mut relay_conn = relay.accept().await;
    let resent = relay_conn.recv_and_ack().await;
    let first = (30 - 16..=30).find(|number| resent == published(*number)).unwrap();
    for number in first + 1..41 {
        assert_eq!(relay_conn.recv_and_ack().await, published(number));
    }
    bridge.stop().await;
    assert_eq!(
        relay_conn.recv().await.map(|packet| format!("{packet:?}")),
        Some("Disconnect".into())
    );

    let bridge = BridgeProcess::start(dir.path(), &radio.address(), &relay.url(), &[]);
    let mut radio_conn = radio.accept(true).await;
    let mut relay_conn = relay.accept().await;
    radio_conn.publish(41).await;
    assert_eq!(
        relay_conn.recv_and_ack().await,
        published(41),
        "acknowledged messages must not be resent after a restart"
    );
    bridge.stop().await;
}

#[tokio::test]
async fn flushed_backlog_survives_kill() {
    let dir = tempfile::tempdir().unwrap();
    let (radio, relay) = (FakeRadio::start().await, FakeRelay::start().await);
    let bridge = BridgeProcess::start(dir.path(), &radio.address(), &relay.url(), &[]);
    let mut radio_conn = radio.accept(true).await;
    let mut relay_conn = relay.accept().await;
    // The bridge does not write to the backlog file while the relay acknowledges promptly.
    radio_conn.publish(0).await;
    assert_eq!(relay_conn.recv_and_ack().await, published(0));
    let backlog_size = || fs::metadata(dir.path().join("heliograph-bridge.backlog")).unwrap().len();
    radio_conn.publish(1).await;
    relay_conn.recv_publish().await;
    assert_eq!(backlog_size(), 0);
    eventually("the backlog is written to disk", TEST_TIMEOUT, async || backlog_size() > 0).await;
    bridge.kill().await;
    drop((radio_conn, relay_conn));

    let bridge = BridgeProcess::start(dir.path(), &radio.address(), &relay.url(), &[]);
    let _radio_conn = radio.accept(true).await;
    let mut relay_conn = relay.accept().await;
    assert_eq!(relay_conn.recv_and_ack().await, published(1));
    eventually("the backlog file is emptied", TEST_TIMEOUT, async || backlog_size() == 0).await;
    bridge.stop().await;
}

/// Copies the backlog file of format 2 into `dir`, and returns its path.
fn copy_format_2_backlog(dir: &Path) -> PathBuf {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../fixtures/format-2/clients");
    let path = dir.join("heliograph-bridge.backlog");
    fs::copy(fixtures.join("bridge/heliograph-bridge.backlog"), &path).unwrap();
    path
}

#[tokio::test]
async fn format_2_backlog_delivers_its_unacknowledged_messages() {
    let dir = tempfile::tempdir().unwrap();
    copy_format_2_backlog(dir.path());
    let (radio, relay) = (FakeRadio::start().await, FakeRelay::start().await);
    let bridge = BridgeProcess::start(dir.path(), &radio.address(), &relay.url(), &[]);
    let mut radio_conn = radio.accept(true).await;
    let mut relay_conn = relay.accept().await;
    // The file also has the envelopes 1 and 2, which the relay had acknowledged.
    assert_eq!(relay_conn.recv_and_ack().await, published(3));
    let text = json!({"message_id": "580e288e0000004d", "source_node_id": "!580e288e",
        "gateway_node_id": RADIO_ID, "text": "We are at the hut", "rssi": -71, "snr": 5.5,
        "received_at": "2027-01-09T03:06:30Z", "packet_id": 77});
    let status = json!({"target_node_id": "!580e288e", "gateway_node_id": RADIO_ID,
        "packet_id": 42, "error": 0});
    for (topic, json) in [(INBOUND_TOPIC, text), (STATUS_TOPIC, status)] {
        let message = relay_conn.recv_and_ack().await;
        assert_eq!(message.topic, topic);
        assert_eq!(serde_json::from_slice::<Value>(&message.data).unwrap(), json);
    }
    radio_conn.publish(5).await;
    for number in [4, 5] {
        assert_eq!(relay_conn.recv_and_ack().await, published(number));
    }
    bridge.stop().await;
}

#[tokio::test]
async fn backlog_of_newer_version_is_refused_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let path = copy_format_2_backlog(dir.path());
    let mut content = fs::read(&path).unwrap();
    for slot in content.as_chunks_mut::<512>().0 {
        slot[4] = 40;
        let checksum = crc32fast::hash(&slot[4..]);
        slot[..4].copy_from_slice(&checksum.to_le_bytes());
    }
    fs::write(&path, &content).unwrap();
    let (radio, relay) = (FakeRadio::start().await, FakeRelay::start().await);
    let mut bridge = BridgeProcess::start(dir.path(), &radio.address(), &relay.url(), &[]);
    bridge.wait_for_log("version 40, which a newer bridge has written").await;
    assert_eq!(fs::read(&path).unwrap(), content);
}
