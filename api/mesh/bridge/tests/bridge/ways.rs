//! Ways to a relay, and what is said where there is none.

use std::{fs, process::Command, sync::Arc};

use heliograph_mesh_wire::stream::Told;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rmqtt_codec::v3::{ConnectAckReason, Packet};
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::support::{Bridge, DEADLINE, ID, Line, Radio, Relay, published};

#[tokio::test]
async fn the_next_relay_takes_over() {
    let dir = tempfile::tempdir().unwrap();
    let radio = Radio::start().await;
    let relays = [Relay::start().await, Relay::start().await];
    let urls = format!("ws://127.0.0.1:1,{},{}", relays[0].url(), relays[1].url());
    let bridge = Bridge::start(dir.path(), &radio.address(), &urls, &[]);
    let mut cable = radio.accept(true).await;
    for (number, relay) in (0..).zip([&relays[0], &relays[1], &relays[0]]) {
        let mut line = relay.accept().await;
        cable.publish(number).await;
        assert_eq!(line.envelope().await, published(number));
        // What the relay gives out is acknowledged once the radio has it.
        line.publish(9, published(7).data).await;
        let Told::Published(given) = cable.hears().await else { panic!("no envelope") };
        assert_eq!(given.data, published(7).data);
        let Some(Packet::PublishAck { packet_id }) = line.next().await else { panic!("no word") };
        assert_eq!(packet_id.get(), 9);
    }
    bridge.stop().await;
}

#[tokio::test]
async fn who_is_not_let_in_is_told_what_helps() {
    let dir = tempfile::tempdir().unwrap();
    let (radio, relay) = (Radio::start().await, Relay::start().await);
    let mut bridge = Bridge::start(dir.path(), &radio.address(), &relay.url(), &[]);
    drop(radio.accept(false).await);
    bridge.says("mqtt.proxy_to_client_enabled").await;
    let _cable = radio.accept(true).await;
    let (socket, _) = timeout(DEADLINE, relay.0.accept()).await.unwrap().unwrap();
    let mut line = Line::new(socket).await;
    line.answers(ID, ConnectAckReason::BadUserNameOrPassword).await;
    let hint = bridge.says("the relay rejected the login").await;
    assert!(hint.contains("heliograph mesh gateway add") && !hint.contains("a1b2c3d4"), "{hint}");
    // It tries again: somebody may have changed it.
    drop(line);
    relay.accept().await;
    let mut other = Bridge::start(dir.path(), "/dev/nothing", &relay.url(), &[]);
    other.says("another bridge uses heliograph-bridge.backlog").await;
    let mut other = Bridge::start(dir.path(), "/dev/nothing", &relay.url(), &["--backlog", "b"]);
    other.says("there is no /dev/nothing: plug the radio in").await;
}

#[test]
fn without_a_password_it_does_not_start() {
    let output = Command::new(env!("CARGO_BIN_EXE_heliograph-bridge"))
        .args(["--radio", "/dev/nothing", "--relay", "wss://a", "--password-file", "/none"])
        .output()
        .unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(
        !output.status.success() && said.contains("gives the password to write there"),
        "{said}"
    );
}

#[tokio::test]
async fn relays_prove_who_they_are() {
    let dir = tempfile::tempdir().unwrap();
    let authority_key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = params.self_signed(&authority_key).unwrap();
    fs::write(dir.path().join("ca.pem"), authority.pem()).unwrap();
    let issuer = Issuer::new(params, authority_key);
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(vec!["localhost".into()]).unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into())
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));

    let (radio, relay) = (Radio::start().await, Relay::start().await);
    let url = format!("wss://localhost:{}", relay.0.local_addr().unwrap().port());
    let mut stranger = Bridge::start(dir.path(), &radio.address(), &url, &[]);
    let cable = radio.accept(true).await;
    let (socket, _) = timeout(DEADLINE, relay.0.accept()).await.unwrap().unwrap();
    assert!(acceptor.accept(socket).await.is_err());
    stranger.says("--ca-file names an authority of your own").await;
    stranger.stop().await;
    drop(cable);

    let bridge = Bridge::start(dir.path(), &radio.address(), &url, &["--ca-file", "ca.pem"]);
    let mut cable = radio.accept(true).await;
    let (socket, _) = timeout(DEADLINE, relay.0.accept()).await.unwrap().unwrap();
    let mut line = Line::new(acceptor.accept(socket).await.unwrap()).await;
    line.answers(ID, ConnectAckReason::ConnectionAccepted).await;
    let Some(Packet::Subscribe { .. }) = line.next().await else { panic!("it asks for nothing") };
    cable.publish(1).await;
    assert_eq!(line.envelope().await, published(1));
    bridge.stop().await;
}
