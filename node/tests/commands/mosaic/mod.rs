//! End-to-end tests of the Mosaic frontend.
//!
//! Records that are published on one node must be readable on the others after that node crashes.

mod inbox;
mod roles;
mod storage;

use std::{net::SocketAddr, path::Path, time::Duration};

use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, PublicKey, Record, RecordDraft, ResultCode,
    SecretKey, Timestamp,
};
use heliograph_testkit::{eventually_blocking, secs};

use crate::{
    interop,
    support::{self, DevCluster, heliograph, utf8},
};

#[test]
#[ignore = "requires aioquic"]
fn interop_independent_client_reads_record_after_kill_of_accepting_node() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let cluster = dir.path().join("cluster.json");
    let run_interop_client = |node: &str, action: &str| {
        let args = [cluster.to_str().unwrap(), node, action];
        let output = interop::run_script("python3", "mosaic.py", &args, Path::new(""));
        assert_eq!(output, "passed", "{action} should pass on node {node}");
    };
    run_interop_client("0", "publish");
    run_interop_client("2", "tcp");
    support::kill(nodes[0].pid);
    for node in ["1", "2"] {
        run_interop_client(node, "read");
    }
}

#[test]
fn record_survives_kill_of_accepting_node() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let (data, key) = (dir.path().to_str().unwrap(), dir.path().join("key"));
    let mosaic = |args: &[&str]| {
        let output = heliograph(&[&["mosaic"], args].concat());
        (output.status.code(), utf8(&output.stdout), utf8(&output.stderr))
    };
    let key = ["--key-file", key.to_str().unwrap()];
    let (_, user, _) = mosaic(&[&["key"][..], &key].concat());
    let data_dir_args = ["--data-dir", data];
    let published = mosaic(&[&["publish", "here I am"][..], &key, &data_dir_args].concat());
    assert_eq!(published.0, Some(0), "{published:?}");
    let record = published.1.split(':').next().unwrap();
    let reply_args = ["publish", "so are we", "--reply-to", record];
    let replied = mosaic(&[&reply_args[..], &key, &data_dir_args].concat());
    assert_eq!(replied.0, Some(0), "{replied:?}");
    let page = support::HttpClient::new(&nodes[1].url);
    let page = eventually_blocking(secs(10), || match page.get(&format!("/mosaic/{record}"), "") {
        // Retry until the web page of the post shows the reply. The server indexes replies in the
        // background, so a reply appears after a short delay.
        Some((200, page)) if page.to_string().contains("so are we") => Ok(page),
        other => Err(other),
    });
    assert!(page.to_string().contains("here I am"), "{page}");
    support::kill(nodes[0].pid);
    for action in [user.trim(), record] {
        // The first node is down, so the client must fall back to the next node.
        let (code, output, error) = mosaic(&[&["read", action][..], &data_dir_args].concat());
        assert!(code == Some(0) && output.contains("here I am"), "{output}{error}");
    }
    let (code, _, error) = mosaic(&[&["read", "mopub0x"][..], &data_dir_args].concat());
    assert!(code == Some(3) && error.contains("neither a user"), "{error}");
}

#[test]
#[ignore = "slow"]
fn user_exports_removes_and_imports_records_into_another_cluster() {
    let (source, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let dht = mainline::Testnet::builder(5).build().unwrap();
    let settings = [
        ("HELIOGRAPH_MOSAIC__DHT_BOOTSTRAP_NODES", &*format!("{:?}", dht.bootstrap)),
        ("HELIOGRAPH_MOSAIC__URLS", r#"["mosaic://relay.example.org"]"#),
    ];
    let mut clusters = [
        DevCluster::start_with_env(
            source.path(),
            1,
            &[("HELIOGRAPH_MOSAIC__DHT_BOOTSTRAP_NODES", "[]")],
        ),
        DevCluster::start_with_env(target.path(), 1, &settings),
    ];
    clusters.iter_mut().for_each(|cluster| drop(cluster.wait_until_ready()));
    let (key, file) = (source.path().join("key"), source.path().join("mine.jsonl"));
    let (key, file) = (key.to_str().unwrap(), file.to_str().unwrap());
    let mosaic = |data_dir: &Path, args: &str, extra_args: &[&str]| {
        let data_dir_args = ["--data-dir", data_dir.to_str().unwrap()];
        let args: Vec<&str> = args.split(' ').collect();
        let output = heliograph(&[&["mosaic"], &args[..], extra_args, &data_dir_args].concat());
        (output.status.code(), utf8(&output.stdout), utf8(&output.stderr))
    };
    let (source, target) = (source.path(), target.path());
    for content in ["first", "second"] {
        let output = mosaic(source, "publish --key-file", &[key, content]);
        assert_eq!(output.0, Some(0), "{output:?}");
    }
    let output = heliograph(&["mosaic", "key", "--key-file", key]);
    let user = utf8(&output.stdout).trim().to_owned();
    let read =
        |data_dir| mosaic(data_dir, "read --limit 0 --output json --as-key-file", &[key, &user]);
    let (_, exported, error) = read(source);
    assert_eq!(exported.lines().count(), 2, "{exported}{error}");
    std::fs::write(file, &exported).unwrap();

    let (code, _, error) = mosaic(source, "remove --all --key-file", &["mistyped"]);
    assert!(
        code == Some(3) && error.contains("mistyped"),
        "a missing key file should be an error, not create a new key: {error}"
    );
    let removed = mosaic(source, "remove --all --key-file", &[key]);
    assert_eq!(removed.0, Some(0), "{removed:?}");
    assert_eq!(read(source).1, "");
    let (code, _, error) = mosaic(source, "import", &[file]);
    assert!(code == Some(8) && error.contains("rejected 2 records"), "{error}");
    let (code, output, error) = mosaic(target, "import", &[file]);
    assert!(code == Some(0) && output.contains("imported 2 records"), "{output}{error}");
    assert_eq!(read(target).1, exported);

    // Publish a DHT bootstrap record, so that others can find the user's new server by public key.
    let (code, _, error) = mosaic(source, "bootstrap --key-file", &[key]);
    assert!(code == Some(8) && error.contains("`mosaic.dht-bootstrap-nodes`"), "{error}");
    let (code, _, error) = mosaic(target, "bootstrap --key-file", &[key]);
    assert_eq!(code, Some(0), "{error}");
    let (_, output, error) = mosaic(target, "bootstrap", &[&user]);
    assert!(output.contains("outbox, inbox, encryption\n  mosaic://relay"), "{output}{error}");

    let (code, _, error) = mosaic(target, "user add", &[&user]);
    assert_eq!(code, Some(0), "{error}");
    let (_, listed, error) = mosaic(target, "user list", &[]);
    assert!(listed.contains(&user) && listed.contains("open to all users"), "{listed}{error}");
}

#[test]
#[ignore = "slow"]
fn dev_cluster_has_private_dht_and_home_page() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let node = crate::support::HttpClient::new(&dev.wait_until_ready()[0].url);
    let (data_dir, key) = (dir.path().to_str().unwrap(), dir.path().join("me.key"));
    let key_file = ["--key-file", key.to_str().unwrap()];
    let user = utf8(&heliograph(&[&["mosaic", "key"], &key_file[..]].concat()).stdout);
    let server = server_key_and_addresses(dir.path()).0.to_string();
    for args in [&key_file[..], &[user.trim()]] {
        let output = heliograph(&[&["mosaic", "bootstrap", "--data-dir", data_dir], args].concat());
        assert!(utf8(&output.stdout).starts_with(&server), "{output:?}");
    }

    assert_eq!(node.get(&format!("/mosaic?key={}", user.trim()), "").unwrap().0, 303);
    let page = node.get("/mosaic?key=//example.org", "").unwrap().1;
    let page = page.as_str().unwrap();
    assert!(page.contains("This is not a public key") && page.contains(&server), "{page}");
}

/// Returns the cluster's Mosaic server key and the Mosaic addresses of its nodes.
pub(crate) fn server_key_and_addresses(dir: &Path) -> (PublicKey, Vec<SocketAddr>) {
    let cluster = std::fs::read(dir.join("cluster.json")).unwrap();
    let cluster: serde_json::Value = serde_json::from_slice(&cluster).unwrap();
    let address = |node: &serde_json::Value| {
        node["mosaic_url"].as_str().unwrap().strip_prefix("mosaic://").unwrap().parse().unwrap()
    };
    let nodes = cluster["nodes"].as_array().unwrap();
    (cluster["mosaic_key"].as_str().unwrap().parse().unwrap(), nodes.iter().map(address).collect())
}

/// Subscribes to a user's records on one node. Returns the sorted timestamps of the first `count`
/// records.
async fn subscribe(
    address: SocketAddr,
    server: PublicKey,
    user: PublicKey,
    count: usize,
) -> Vec<u64> {
    let connection = MosaicConnection::connect(address, server, None).await.unwrap();
    let filter = Filter::new(&[FilterElement::Authors(vec![user])]).unwrap();
    let mut stream =
        connection.request(&MosaicMessage::Subscribe([1, 0], 0, filter)).await.unwrap();
    let mut timestamps = Vec::new();
    while timestamps.len() < count {
        match stream.recv().await.unwrap() {
            MosaicMessage::Record(_, bytes) => {
                timestamps.push(Record::verify(bytes).unwrap().timestamp().0)
            }
            MosaicMessage::LocallyComplete(_) => {}
            other => panic!("{other:?}"),
        }
    }
    timestamps.sort_unstable();
    timestamps
}

/// Submits a record to each node in turn, starting at `first`, until one stores it. Returns the
/// index of that node.
async fn publish(
    addresses: &[SocketAddr],
    first: usize,
    server: PublicKey,
    record: &Record,
) -> usize {
    for (index, &address) in addresses.iter().enumerate().cycle().skip(first) {
        let attempt = tokio::time::timeout(Duration::from_secs(5), async {
            let connection = MosaicConnection::connect(address, server, None).await.ok()?;
            let submission = MosaicMessage::Submission(record.bytes().clone());
            connection.request(&submission).await.ok()?.recv().await.ok()
        });
        match attempt.await {
            Ok(Some(MosaicMessage::SubmissionResult(
                ResultCode::ACCEPTED | ResultCode::DUPLICATE,
                _,
            ))) => {
                return index;
            }
            Ok(Some(MosaicMessage::SubmissionResult(ResultCode::TEMPORARY_ERROR, _)) | None)
            | Err(_) => {}
            other => panic!("{other:?}"),
        }
    }
    unreachable!("the loop cycles through the nodes forever")
}

#[test]
#[ignore = "slow"]
fn subscribers_receive_each_record_once_despite_node_kill() {
    const RECORDS: u64 = 150;
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let (server, addresses) = server_key_and_addresses(dir.path());
    let author = SecretKey::new(&[7; 32]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let received = runtime.block_on(async {
        let subscribers: Vec<_> = addresses[1..]
            .iter()
            .map(|&address| {
                let user = author.public_key();
                tokio::spawn(
                    async move { subscribe(address, server, user, RECORDS as usize).await },
                )
            })
            .collect();
        let mut node = 0;
        for seq in 1..=RECORDS {
            if seq == RECORDS / 3 {
                // Kill one node while records are being published. The Raft groups that it leads
                // must elect new leaders.
                support::kill(nodes[0].pid);
            }
            let draft = RecordDraft {
                kind: Kind::MICROBLOG_ROOT,
                nonce: seq.to_be_bytes(),
                author: author.public_key(),
                timestamp: Timestamp(seq),
                is_from_author: false,
                tags: &[],
                payload: b"still here",
            };
            node = publish(&addresses, node, server, &draft.sign(&author).unwrap()).await;
        }
        let mut received = Vec::new();
        for subscriber in subscribers {
            let timestamps = tokio::time::timeout(Duration::from_secs(60), subscriber).await;
            received.push(
                timestamps
                    .expect("the subscriber should receive all records before the timeout")
                    .unwrap(),
            );
        }
        received
    });
    let expected: Vec<u64> = (1..=RECORDS).collect();
    assert_eq!(received, [expected.clone(), expected]);
}
