//! Checks that the threat model's recovery steps evict an attacker who has an old backup.

use std::{fs, path::Path, process::Output};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use heliograph_client::{AdminClient, Client, ClientConfig, DeviceEncryptionKey, DeviceKey};
use heliograph_cluster::{ClusterSettings, Topology};
use heliograph_cluster_api::{SecretName, entities::IdempotencyKey, model::DeviceId};
use heliograph_testkit::{eventually, eventually_blocking, secs};
use serde_json::{Value, json};

use crate::support::{self, DevCluster, DevNode, HttpClient, PUBLIC_KEY, heliograph, utf8};

const REGISTER_PATH: &str = "/api/v1/auth/register";
/// The key of the row in the metadata group's snapshot that contains the cluster's keys.
const TOPOLOGY_KEY: &[u8] = b"\xFF\xFFtopology";
/// The recovery code that the attacker sets for the victim's device.
const PLANTED_CODE: &str = "0123456789abcdef0123456789abcdef";

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Sends a request with a JSON body, or without a body if `body` is null.
fn call(node: &HttpClient, method: &str, path: &str, key: &str, body: &Value) -> (u16, Value) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    node.call(method, path, key, &body)
}

fn get(node: &HttpClient, path: &str, key: &str) -> (u16, Value) {
    call(node, "GET", path, key, &Value::Null)
}

fn mailbox(node: &HttpClient, device: &str, key: &str) -> (u16, Value) {
    get(node, &format!("/api/v1/messages/receive/{device}"), key)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string")).to_owned()
}

/// Runs `heliograph cluster ARGS` once with the admin token.
fn try_cluster(dir: &Path, node: &DevNode, args: &str) -> Output {
    let token = dir.join("admin-token");
    let options = ["--url", &node.admin_url, "--token-file", token.to_str().unwrap()];
    let args = Vec::from_iter(["cluster"].into_iter().chain(args.split(' ')).chain(options));
    heliograph(&args)
}

/// Repeats [`try_cluster`] until it succeeds, and returns its output.
fn cluster(dir: &Path, node: &DevNode, args: &str) -> String {
    eventually_blocking(secs(60), || match try_cluster(dir, node, args) {
        output if output.status.success() => Ok(utf8(&output.stdout)),
        output => Err(output),
    })
}

/// Bob's key, which cannot sign.
fn bob_key() -> DeviceEncryptionKey {
    DeviceEncryptionKey::new(DeviceId::new("bob").unwrap(), &DeviceKey::from_secret(&[7; 32]))
}

fn register_bob(node: &DevNode) -> String {
    let (client, key) = (Client::new(&node.url, &ClientConfig::default()).unwrap(), bob_key());
    let register = async || client.register_with_encryption_key(&key).await;
    block_on(eventually("Bob registers", secs(60), register)).expose().to_owned()
}

/// An attacker who has the metadata from one backup.
struct Attacker(ClusterSettings);

impl Attacker {
    fn from_backup(node: &DevNode, token: &str) -> Self {
        let admin = AdminClient::new(&node.admin_url, token, &ClientConfig::default()).unwrap();
        let download = async || {
            let pending = admin.start_backup().await?;
            let metadata = pending.iter().find(|snapshot| snapshot.group == 0).unwrap();
            admin.read_snapshot_chunk(&admin.wait_for_snapshot(metadata).await?, 0).await
        };
        let bytes = block_on(eventually("the backup is taken", secs(60), download));
        let key_at = bytes.windows(TOPOLOGY_KEY.len()).position(|it| it == TOPOLOGY_KEY).unwrap();
        // The row's value starts with a version byte.
        let value = &bytes[key_at + TOPOLOGY_KEY.len() + 1..];
        Self(rmp_serde::from_read::<_, Topology>(value).unwrap().settings)
    }

    /// Returns bodies that claim to have decrypted a challenge for Bob's public key: one for the
    /// secret of challenges, and one for each of the permanent keys.
    fn forge_proofs(&self, node: &HttpClient) -> [Value; 3] {
        let (_, issued) = get(node, "/api/v1/auth/challenge?device_id=bob", "");
        let key = hex::encode(bob_key().contact().key);
        let name = format!("opened\n{}\n{key}", text(&issued["challenge"]));
        let macs = [
            self.0.secrets.get(SecretName::Challenges).mac("bob", &name),
            IdempotencyKey::derive(&self.0.digest_key, "bob", &name).0,
            IdempotencyKey::derive(&self.0.routing_key, "bob", &name).0,
        ];
        macs.map(|mac| {
            let opened = format!("{}\n{}", text(&issued["text"]), hex::encode(mac));
            json!({ "device_id": "bob", "public_key": key, "opened": opened })
        })
    }

    /// Returns a token for a Meshtastic account whose key the attacker does not have.
    fn forge_mesh_token(&self, account: u8) -> String {
        let claims = json!({
            "iss": "heliograph-mesh", "aud": "heliograph-mesh", "last_deletion": 0,
            "sub": URL_SAFE_NO_PAD.encode([account; 32]), "exp": support::unix_seconds() + 3600,
        });
        let parts = [json!({ "alg": "EdDSA", "typ": "JWT" }), claims];
        let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let key = DeviceKey::from_secret(self.0.secrets.get(SecretName::MeshTokens).key());
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(key.sign(signed.as_bytes())))
    }

    /// Returns `true` if the attacker has the private key with which the node serves Mosaic.
    fn has_mosaic_key(&self, node: &HttpClient) -> bool {
        let key =
            heliograph_mosaic_wire::SecretKey::new(self.0.secrets.get(SecretName::Mosaic).key());
        get(node, "/api/v1/mosaic", "").1["server_key"] == key.public_key().to_string()
    }

    /// Carries out the attacks on one node, which then caches all its keys. Returns an API key for
    /// Bob's device.
    fn break_in(&self, node: &HttpClient) -> String {
        let [proof, ..] = self.forge_proofs(node);
        let stolen_key = text(&call(node, "POST", REGISTER_PATH, "", &proof).1["api_key"]);
        assert_eq!(mailbox(node, "bob", &stolen_key).1[0]["message_id"], "to-bob");
        assert_eq!(get(node, "/api/v1/mesh/account", &self.forge_mesh_token(1)).0, 200);
        assert!(self.has_mosaic_key(node));
        stolen_key
    }

    fn assert_evicted(&self, node: &HttpClient, stolen_key: &str) {
        for proof in self.forge_proofs(node) {
            let (_, problem) = call(node, "POST", REGISTER_PATH, "", &proof);
            assert_eq!(problem["code"], "signature_invalid", "{problem}");
        }
        assert_eq!(mailbox(node, "bob", stolen_key).0, 401);
        for account in [1, 2] {
            assert_eq!(get(node, "/api/v1/mesh/account", &self.forge_mesh_token(account)).0, 401);
        }
        assert!(!self.has_mosaic_key(node));
    }
}

/// Checks that Carol, whose client can neither sign nor decrypt a challenge, gets her message after
/// an operator has approved her registration.
fn assert_unsigned_device_recovers(node: &HttpClient, admin: &HttpClient, token: &str) {
    let request = json!({ "device_id": "carol", "public_key": PUBLIC_KEY });
    let (_, problem) = call(node, "POST", REGISTER_PATH, "", &request);
    let release = json!({ "code": text(&problem["release_code"]), "device": "carol" });
    let (status, released) = call(admin, "POST", "/admin/v1/devices/release", token, &release);
    assert_eq!(status, 200, "{released}");
    let (_, pending) = mailbox(node, "carol", &node.register("carol"));
    assert_eq!(pending[0]["message_id"], "to-carol", "{pending}");
}

#[test]
#[ignore = "slow"]
fn old_backup_opens_nothing_after_the_secrets_are_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let clients = Vec::from_iter(nodes.iter().map(|node| HttpClient::new(&node.url)));
    let (admin, run) =
        (HttpClient::new(&nodes[1].admin_url), |args| cluster(dir.path(), &nodes[0], args));
    let token = fs::read_to_string(dir.path().join("admin-token")).unwrap().trim().to_owned();
    register_bob(&nodes[0]);
    let carol = clients[0].register("carol");
    for to in ["bob", "carol"] {
        let (id, content) = (format!("to-{to}"), STANDARD.encode("hello"));
        let message = json!({ "recipient_id": to, "message_id": id, "content": content });
        let (status, sent) = call(&clients[0], "POST", "/api/v1/messages/send", &carol, &message);
        assert!(status < 300, "{sent}");
    }
    let push_key = |node, key: &str| text(&get(node, "/api/v1/push", key).1["push_key"]);
    let old_push_keys = Vec::from_iter(clients.iter().map(|node| push_key(node, &carol)));

    let attacker = Attacker::from_backup(&nodes[0], &token);
    let stolen_keys = Vec::from_iter(clients.iter().map(|node| attacker.break_in(node)));
    let [mut planted, ..] = attacker.forge_proofs(&clients[0]);
    planted["new_code"] = PLANTED_CODE.into();
    assert_eq!(call(&clients[0], "PUT", "/api/v1/auth/recovery", &stolen_keys[2], &planted).0, 200);
    let stolen_token = run("tokens create thief --role admin");
    assert_eq!(get(&admin, "/admin/v1/whoami", stolen_token.trim()).0, 200);

    run("tokens revoke-all");
    let replace = || try_cluster(dir.path(), &nodes[0], "secrets replace --all --to-version 2");
    eventually_blocking(secs(60), || match replace() {
        output if utf8(&output.stdout).contains("Every node uses the new secrets.") => Ok(()),
        output => Err(output),
    });

    assert_eq!(get(&admin, "/admin/v1/whoami", stolen_token.trim()).0, 401);
    clients.iter().zip(&stolen_keys).for_each(|(node, key)| attacker.assert_evicted(node, key));
    let takeover =
        json!({ "device_id": "bob", "public_key": PUBLIC_KEY, "recovery_code": PLANTED_CODE });
    assert_eq!(
        call(&clients[1], "POST", REGISTER_PATH, "", &takeover).1["code"],
        "recovery_invalid"
    );

    // The owners get their messages, and a repeated command does not sign them out again.
    let bob = register_bob(&nodes[2]);
    let repeated = replace();
    assert_eq!(repeated.status.code(), Some(3), "{repeated:?}");
    assert!(utf8(&repeated.stderr).contains("nothing changed"), "{repeated:?}");
    for (node, old_push_key) in clients.iter().zip(&old_push_keys) {
        assert_eq!(mailbox(node, "bob", &bob).1[0]["message_id"], "to-bob");
        assert_ne!(push_key(node, &bob), *old_push_key);
        assert_eq!(push_key(node, &bob), push_key(&clients[0], &bob));
    }
    assert_unsigned_device_recovers(&clients[0], &admin, &token);
    assert!(run("secrets list").contains("--to-version 3"));
    eventually_blocking(secs(60), || match run("audit --output json") {
        log if log.contains(r#""api-keys":1"#) && log.contains(r#""api-keys":2"#) => Ok(()),
        log => Err(log),
    });
}
