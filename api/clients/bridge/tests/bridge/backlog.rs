//! Tests that the backlog preserves messages across relay outages and bridge restarts.

use std::fs;

use heliograph_mesh_wire::stream::{FromRadioPayload, ToRadioPayload};
use heliograph_testkit::eventually;

use crate::support::{BridgeProcess, FakeRadio, FakeRelay, TEST_TIMEOUT, published};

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
