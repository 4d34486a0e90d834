//! Tests for DHT publication and lookup, using a small local DHT.

use std::time::Duration;

use heliograph_mosaic::MosaicConfig;
use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{
    Bootstrap, BootstrapKind, Kind, MosaicMessage, PublicKey, RecordDraft, ResultCode, ServerRole,
    ServerUsage, parse_server_urls,
};
use mainline::Testnet;

use crate::{TestNode, draft, now, submit, user_key, with_timeout};

async fn lookup(
    connection: &MosaicConnection,
    kind: BootstrapKind,
    key: PublicKey,
) -> (ResultCode, String) {
    let mut stream = connection.request(&MosaicMessage::DhtLookup(kind, key)).await.unwrap();
    match with_timeout(stream.recv()).await.unwrap() {
        MosaicMessage::DhtResponse(outcome, text) => {
            (outcome, String::from_utf8(text.to_vec()).unwrap())
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn other_cluster_resolves_user_servers_and_server_urls() {
    let testnet = tokio::task::spawn_blocking(|| Testnet::builder(5).build().unwrap());
    let testnet = testnet.await.unwrap();
    let urls = vec!["mosaic://relay.example.org:1320".to_owned()];
    let dht_bootstrap_nodes = testnet.bootstrap.clone();
    let home_node = TestNode::start_with(|config| MosaicConfig {
        urls: urls.clone(),
        dht_bootstrap_nodes,
        ..config
    })
    .await;
    let author = user_key(1);
    let servers = ServerUsage::format_list(&[ServerUsage {
        server: home_node.key,
        roles: ServerRole::ALL.into(),
    }]);
    let payload = Bootstrap::sign(&author, BootstrapKind::User, 1, servers.clone()).to_payload();
    let request = |payload| RecordDraft {
        timestamp: now(),
        kind: Kind::BOOTSTRAP,
        ..draft(&author, 0, payload)
    };
    let connection = home_node.connect(None).await;
    let unsigned = request(b"not signed").sign(&author).unwrap();
    assert_eq!(submit(&connection, &unsigned).await, ResultCode::INVALID);
    let request = request(&payload).sign(&author).unwrap();
    assert_eq!(submit(&connection, &request).await, ResultCode::ACCEPTED);

    // Look up both DHT entries from a second cluster that is connected to the first only through
    // the DHT. Each attempt starts a new cluster, because a cluster caches lookups that found
    // nothing.
    for _ in 0..30 {
        let dht_bootstrap_nodes = testnet.bootstrap.clone();
        let other_node =
            TestNode::start_with(|config| MosaicConfig { dht_bootstrap_nodes, ..config }).await;
        let connection = other_node.connect(None).await;
        let server_urls = lookup(&connection, BootstrapKind::Server, home_node.key).await;
        let user_servers = lookup(&connection, BootstrapKind::User, author.public_key()).await;
        if [server_urls.0, user_servers.0] == [ResultCode::SUCCESS; 2] {
            assert_eq!(
                (user_servers.1, parse_server_urls(&server_urls.1).unwrap()),
                (servers, urls)
            );
            let unknown = lookup(&connection, BootstrapKind::User, user_key(2).public_key()).await;
            assert_eq!(unknown, (ResultCode::NOT_FOUND, String::new()));
            return;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("the entries did not appear in the DHT");
}

#[tokio::test]
async fn lookup_fails_when_dht_is_disabled() {
    let node = TestNode::start().await;
    let result =
        lookup(&node.connect(None).await, BootstrapKind::User, user_key(1).public_key()).await;
    assert_eq!(result, (ResultCode::PERSISTENT_ERROR, String::new()));
}
