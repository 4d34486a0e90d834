//! Tests relay failover, TLS verification and connection error messages.

use std::{fs, process::Command, sync::Arc};

use heliograph_mesh_wire::stream::ToRadioPayload;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rmqtt_codec::v3::{ConnectAckReason, Packet};
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::support::{
    BridgeProcess, FakeRadio, FakeRelay, MqttConn, RADIO_ID, TEST_TIMEOUT, published,
};

#[tokio::test]
async fn bridge_fails_over_to_next_relay() {
    let dir = tempfile::tempdir().unwrap();
    let radio = FakeRadio::start().await;
    let relays = [FakeRelay::start().await, FakeRelay::start().await];
    let urls = format!("ws://127.0.0.1:1,{},{}", relays[0].url(), relays[1].url());
    let bridge = BridgeProcess::start(dir.path(), &radio.address(), &urls, &[]);
    let mut radio_conn = radio.accept(true).await;
    for (number, relay) in (0..).zip([&relays[0], &relays[1], &relays[0]]) {
        let mut relay_conn = relay.accept().await;
        radio_conn.publish(number).await;
        assert_eq!(relay_conn.recv_and_ack().await, published(number));
        // The bridge acknowledges a message from the relay after writing it to the radio.
        relay_conn.publish(9, published(7).data).await;
        let ToRadioPayload::MqttProxy(forwarded) = radio_conn.recv().await else {
            panic!("expected an MQTT proxy message")
        };
        assert_eq!(forwarded.data, published(7).data);
        let Some(Packet::PublishAck { packet_id }) = relay_conn.recv().await else {
            panic!("expected a PUBACK")
        };
        assert_eq!(packet_id.get(), 9);
    }
    bridge.stop().await;
}

#[tokio::test]
async fn misconfiguration_is_logged_with_hint() {
    let dir = tempfile::tempdir().unwrap();
    let (radio, relay) = (FakeRadio::start().await, FakeRelay::start().await);
    let mut bridge = BridgeProcess::start(dir.path(), &radio.address(), &relay.url(), &[]);
    drop(radio.accept(false).await);
    bridge.wait_for_log("mqtt.proxy_to_client_enabled").await;
    let _radio_conn = radio.accept(true).await;
    let (socket, _) = timeout(TEST_TIMEOUT, relay.0.accept()).await.unwrap().unwrap();
    let mut relay_conn = MqttConn::new(socket).await;
    relay_conn.handle_connect(RADIO_ID, ConnectAckReason::BadUserNameOrPassword).await;
    let hint = bridge.wait_for_log("the relay rejected the login").await;
    assert!(hint.contains("heliograph mesh gateway add") && !hint.contains("a1b2c3d4"), "{hint}");
    // The bridge retries after a rejected login, because the operator may have fixed the password.
    drop(relay_conn);
    relay.accept().await;
    let mut other = BridgeProcess::start(dir.path(), "/dev/nothing", &relay.url(), &[]);
    other.wait_for_log("heliograph-bridge.backlog is in use by another bridge").await;
    let mut other =
        BridgeProcess::start(dir.path(), "/dev/nothing", &relay.url(), &["--backlog", "b"]);
    other.wait_for_log("serial port /dev/nothing not found. Plug the radio in").await;
}

#[test]
fn missing_password_file_fails_startup() {
    let output = Command::new(env!("CARGO_BIN_EXE_heliograph-bridge"))
        .args(["--radio", "/dev/nothing", "--relay", "wss://a", "--password-file", "/none"])
        .output()
        .unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        !output.status.success() && stderr.contains("save the password in this file"),
        "{stderr}"
    );
}

#[tokio::test]
async fn relay_certificate_is_verified_against_ca_file() {
    let dir = tempfile::tempdir().unwrap();
    let ca_key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = params.self_signed(&ca_key).unwrap();
    fs::write(dir.path().join("ca.pem"), ca.pem()).unwrap();
    let issuer = Issuer::new(params, ca_key);
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(vec!["localhost".into()]).unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let provider = heliograph_tls::provider();
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into())
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));

    let (radio, relay) = (FakeRadio::start().await, FakeRelay::start().await);
    let url = format!("wss://localhost:{}", relay.0.local_addr().unwrap().port());
    let mut without_ca = BridgeProcess::start(dir.path(), &radio.address(), &url, &[]);
    let radio_conn = radio.accept(true).await;
    let (socket, _) = timeout(TEST_TIMEOUT, relay.0.accept()).await.unwrap().unwrap();
    assert!(acceptor.accept(socket).await.is_err());
    without_ca.wait_for_log("--ca-file to trust a private certificate authority").await;
    without_ca.stop().await;
    drop(radio_conn);

    let bridge = BridgeProcess::start(dir.path(), &radio.address(), &url, &["--ca-file", "ca.pem"]);
    let mut radio_conn = radio.accept(true).await;
    let (socket, _) = timeout(TEST_TIMEOUT, relay.0.accept()).await.unwrap().unwrap();
    let mut relay_conn = MqttConn::new(acceptor.accept(socket).await.unwrap()).await;
    relay_conn.handle_connect(RADIO_ID, ConnectAckReason::ConnectionAccepted).await;
    let Some(Packet::Subscribe { .. }) = relay_conn.recv().await else {
        panic!("expected a SUBSCRIBE packet")
    };
    radio_conn.publish(1).await;
    assert_eq!(relay_conn.recv_and_ack().await, published(1));
    bridge.stop().await;
}
