//! Groups over REST and WebSocket.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::join_all;
use heliograph_cluster_api::{
    AcceptPolicy, ApiKey, BoxFuture, ClusterServices, ContactChange, ContactState, Contacts as _,
    Messaging as _, Secrets, WakeReason, WakeUp,
    entities::{
        ChangeCause, CommitOutcome, Entities, EntityBackend, EntityError, EntityId, EntityKind,
        EntityProposal, EntityView, EntityWatch, IdempotencyKey, RowRange,
    },
    model::DeviceId,
    storage::device_hash,
};
use heliograph_mosa_wire::groups::GroupLog;
use serde_json::{Value, json};
use tokio::{sync::RwLock, time::Instant};

use super::{
    openapi::assert_described,
    support::{
        TestServer, approve_contact,
        http::{Request, Response, get, post, request},
        server_builder, start_server, test_config, with_timeout,
        ws::WsClient,
    },
};

const GROUP: &str = "0123456789abcdef";

/// A device that has published key packages.
struct Device<'a> {
    server: &'a TestServer,
    name: String,
    key: ApiKey,
}

fn path(rest: &str) -> String {
    format!("/api/v1/groups/{GROUP}/{rest}")
}

fn filler(bytes: usize) -> String {
    STANDARD.encode(vec![7; bytes])
}

fn assert_fails(response: &Response, status: u16, code: &str) {
    assert_eq!((response.status, response.problem_code().as_str()), (status, code));
}

impl<'a> Device<'a> {
    async fn new(server: &'a TestServer, name: &str) -> Self {
        let device = Self { server, name: name.to_owned(), key: server.relay.device(name) };
        let publish = request("PUT", "/api/v1/key-packages").json(json!({ "last_resort": "aGk=" }));
        device.call(publish).await.expect_status(200);
        device
    }

    async fn call(&self, request: Request) -> Response {
        request.bearer(&self.key).send(self.server.address).await
    }

    /// Sends a commit with the additional `fields`.
    async fn try_commit(&self, id: &str, epoch: u64, mut fields: Value) -> Response {
        let body = fields.as_object_mut().unwrap();
        body.extend([("id".into(), id.into()), ("epoch".into(), epoch.into())]);
        body.entry("commit").or_insert("Yw==".into());
        self.call(post(&path("commits"), &fields)).await
    }

    async fn commit(&self, epoch: u64, fields: Value) -> u64 {
        let response = self.try_commit(&epoch.to_string(), epoch, fields).await;
        response.expect_status(200).json()["position"].as_u64().unwrap()
    }

    async fn send(&self, epoch: u64, ids: &[&str], bytes: usize) -> Response {
        let message = |id| json!({ "id": id, "content": filler(bytes) });
        let messages: Vec<_> = ids.iter().map(message).collect();
        self.call(post(&path("messages"), &json!({ "epoch": epoch, "messages": messages }))).await
    }

    async fn try_log(&self, after: u64) -> Response {
        self.call(get(&path(&format!("log?after={after}&members=true")))).await
    }

    async fn log(&self, after: u64) -> GroupLog {
        serde_json::from_value(self.try_log(after).await.expect_status(200).json()).unwrap()
    }

    async fn mailbox(&self) -> Response {
        self.call(get(&format!("/api/v1/messages/receive/{}", self.name))).await
    }

    async fn notices(&self) -> usize {
        let mailbox = self.mailbox().await.json();
        mailbox.as_array().unwrap().iter().filter(|entry| entry["type"] == "group").count()
    }

    async fn change_contacts(&self, change: ContactChange) {
        let device = DeviceId::new(&self.name).unwrap();
        self.server.relay.update_contacts(&device, change, None, Instant::now()).await.unwrap();
    }
}

/// Creates a group of Alice, Bob and Carol, and returns them with the epoch.
async fn trio(server: &TestServer) -> ([Device<'_>; 3], u64) {
    let new = |name| Device::new(server, name);
    let devices = [new("alice").await, new("bob").await, new("carol").await];
    let fields = json!({ "add": ["bob", "carol"], "welcome": "dw==", "group_info": "aQ==" });
    let epoch = devices[0].commit(0, fields).await;
    (devices, epoch)
}

#[tokio::test]
async fn members_read_the_same_log_and_only_added_devices_get_the_welcome() {
    let server = start_server();
    let spec = get("/openapi.json").send(server.address).await.json();
    let check = |method, rest: &str, response: &Response| {
        assert_described(&spec, method, &format!("/api/v1/groups/{{group_id}}/{rest}"), response);
    };
    let ([alice, bob, _], epoch) = trio(&server).await;
    check("post", "messages", &bob.send(epoch, &["m"], 1).await);
    let log = bob.try_log(0).await;
    check("get", "log", &log);
    let mut expected = json!({
        "entries": [
            {
                "position": epoch, "previous": 0, "epoch": 0, "type": "commit", "sender": "alice",
                "id": "0", "content": "Yw==", "add": ["bob", "carol"], "remove": [], "welcome": "dw==",
            },
            {
                "position": epoch + 1, "previous": epoch, "epoch": epoch, "type": "message",
                "sender": "bob", "id": "m", "content": "Bw==",
            },
        ],
        "more": false, "epoch": epoch, "position": epoch + 1, "members": ["alice", "bob", "carol"],
    });
    assert_eq!(log.json(), expected);
    expected["entries"][0].as_object_mut().unwrap().remove("welcome");
    assert_eq!(alice.try_log(0).await.json(), expected);
    let info = bob.call(get(&path("info"))).await;
    assert_eq!(info.json(), json!({ "epoch": epoch, "group_info": "aQ==" }));

    let dave = Device::new(&server, "dave").await;
    let next = bob.commit(epoch, json!({ "add": ["dave"] })).await;
    assert_eq!(dave.log(0).await.entries[0].position, next);
    assert!(dave.log(u64::MAX >> 11).await.entries.is_empty());
    let info = dave.call(get(&path("info"))).await;
    check("get", "info", &info);
    assert_eq!(info.json(), json!({ "epoch": next, "group_info": null }));
    assert_described(&spec, "get", "/api/v1/messages/receive/{userId}", &dave.mailbox().await);
}

#[tokio::test]
async fn one_of_concurrent_commits_wins_and_retries_are_recognized() {
    let server = start_server();
    let (devices, epoch) = trio(&server).await;
    let sent = devices[0].send(epoch, &["a", "b"], 1).await.expect_status(200).json();
    let fields = || json!({ "commit": filler(100_000) });
    let responses = join_all(devices.iter().map(|one| one.try_commit("c", epoch, fields()))).await;
    assert_eq!(responses.iter().filter(|response| response.status == 200).count(), 1);
    for (device, response) in devices.iter().zip(responses) {
        let retry = device.try_commit("c", epoch, fields()).await;
        if response.status == 200 {
            assert_eq!(response.json(), json!({ "position": epoch + 3, "duplicate": false }));
            assert_eq!(retry.json(), json!({ "position": epoch + 3, "duplicate": true }));
        } else {
            assert_fails(&response, 409, "stale_epoch");
            assert_fails(&retry, 409, "stale_epoch");
        }
    }
    let [alice, bob, _] = &devices;
    assert_eq!(alice.send(epoch, &["a", "b"], 1).await.json(), sent);
    assert_fails(&alice.send(epoch, &["b", "c"], 1).await, 409, "stale_epoch");
    let partial = alice.send(epoch + 3, &["b", "c"], 1).await.json();
    assert_eq!(partial, json!({ "positions": [epoch + 2, epoch + 4] }));
    assert_eq!(alice.commit(0, json!({})).await, epoch);
    assert_fails(&bob.try_commit("x", 0, json!({})).await, 409, "stale_epoch");
    let stranger = Device::new(&server, "mallory").await;
    assert_fails(&stranger.try_commit("x", 0, json!({})).await, 403, "not_a_member");
    assert_eq!(bob.log(0).await.entries.len(), 5);
}

#[tokio::test]
async fn removed_device_reads_up_to_its_removal_unless_it_is_revoked() {
    let server = start_server();
    let ([alice, bob, carol], epoch) = trio(&server).await;
    let removal = alice.commit(epoch, json!({ "remove": ["bob"] })).await;
    let epoch = alice.commit(removal, json!({ "remove": ["carol"], "revoke": true })).await;
    let GroupLog { entries, more, position, members, .. } = bob.log(0).await;
    assert_eq!((entries.len(), more, position, members), (2, false, removal, None));
    assert_fails(&bob.try_log(removal).await, 403, "not_a_member");
    assert_fails(&carol.try_log(0).await, 403, "not_a_member");
    for removed in [&bob, &carol] {
        assert_eq!(removed.notices().await, 2);
        assert_fails(&removed.send(epoch, &["m"], 1).await, 403, "not_a_member");
        assert_fails(&removed.try_commit("c", epoch, json!({})).await, 403, "not_a_member");
        assert_fails(&removed.call(get(&path("info"))).await, 403, "not_a_member");
    }
    for device in [&alice, &bob, &carol] {
        device.call(request("DELETE", &path("membership"))).await.expect_status(200);
        assert_fails(&device.try_log(0).await, 403, "not_a_member");
    }
    let unknown = "/api/v1/groups/fedcba9876543210";
    alice.call(request("DELETE", &format!("{unknown}/membership"))).await.expect_status(200);
    assert_fails(&alice.call(get(&format!("{unknown}/log"))).await, 404, "group_not_found");
}

#[tokio::test]
async fn pages_are_limited_by_entries_and_by_bytes() {
    let server = start_server();
    let ([alice, bob, _], epoch) = trio(&server).await;
    let ids: Vec<_> = (0..350).map(|number| number.to_string()).collect();
    let ids: Vec<_> = ids.iter().map(String::as_str).collect();
    for ids in ids[..320].chunks(64) {
        alice.send(epoch, ids, 1).await.expect_status(200);
    }
    for ids in ids[320..].chunks(5) {
        alice.send(epoch, ids, 48 * 1024).await.expect_status(200);
    }
    let mut after = 0;
    for expected in [(256, true), (65 + 22, true), (8, false)] {
        let page = bob.log(after).await;
        assert_eq!((page.entries.len(), page.more), expected);
        for entry in page.entries {
            assert_eq!(entry.previous, after);
            after = entry.position;
        }
    }
    assert_eq!(after, epoch + 350);
}

#[tokio::test]
async fn group_of_256_devices_accepts_objects_of_the_maximum_size() {
    let server = start_server();
    let names: Vec<_> = (0..257).map(|number| format!("{number:0128}")).collect();
    let mut devices = Vec::new();
    for name in &names {
        devices.push(Device::new(&server, name).await);
    }
    let object = filler(320 * 1024);
    let fields =
        json!({ "add": names[1..256], "commit": object, "welcome": object, "group_info": object });
    let epoch = devices[0].commit(0, fields).await;
    let log = devices[255].try_log(0).await.json();
    assert_eq!(log["members"], json!(names[..256]));
    assert!(log["entries"][0]["content"] == object && log["entries"][0]["welcome"] == object);
    assert!(devices[255].call(get(&path("info"))).await.json()["group_info"] == object);
    assert!(names[1..256].iter().all(|name| server.relay.pending(name) == 1));
    let one_more = devices[0].try_commit("c", epoch, json!({ "add": names[256..] })).await;
    assert_fails(&one_more, 409, "group_full");
}

#[tokio::test]
async fn invalid_and_oversized_requests_are_rejected() {
    let server = start_server();
    let ([alice, ..], epoch) = trio(&server).await;
    let ids: Vec<_> = (0..65).map(|number| number.to_string()).collect();
    let ids: Vec<_> = ids.iter().map(String::as_str).collect();
    for (ids, bytes) in [(&ids[..], 1), (&[], 1), (&["a", "a"], 1), (&["a"], 0)] {
        assert_fails(&alice.send(epoch, ids, bytes).await, 400, "validation_failed");
    }
    for (ids, bytes) in [(&ids[..1], 48 * 1024 + 1), (&ids[..64], 4097)] {
        assert_fails(&alice.send(epoch, ids, bytes).await, 413, "content_too_large");
    }
    for fields in [json!({ "remove": ["alice"] }), json!({ "add": ["bob"], "remove": ["bob"] })] {
        assert_eq!(alice.try_commit("c", epoch, fields).await.error_fields().len(), 1);
    }
    let large = alice.try_commit("c", epoch, json!({ "welcome": filler(320 * 1024 + 1) })).await;
    assert_fails(&large, 413, "content_too_large");
    assert_fails(&alice.call(get("/api/v1/groups/short/log")).await, 400, "validation_failed");
    assert_eq!(alice.log(0).await.position, epoch);
}

#[tokio::test]
async fn notices_wake_a_device_despite_its_policy_and_are_rearmed_by_a_read() {
    let server = start_server();
    let ([alice, bob, carol], epoch) = trio(&server).await;
    let notice = &bob.mailbox().await.json()[0];
    assert!(notice["type"] == "group" && notice["group_id"] == GROUP, "{notice}");
    assert!(notice["sender_id"] == "alice" && notice["content"] == "", "{notice}");
    bob.change_contacts(ContactChange::SetPolicy(AcceptPolicy::Listed)).await;
    bob.change_contacts(ContactChange::SetPushEnabled(true)).await;
    bob.log(0).await;
    for id in ["1", "2"] {
        alice.send(epoch, &[id], 1).await.expect_status(200);
    }
    let device = DeviceId::new("bob").unwrap();
    let wake_up = WakeUp { device, reason: WakeReason::Message };
    assert!(server.relay.is_wake_up_needed(&wake_up));
    assert_eq!([alice.notices().await, bob.notices().await, carol.notices().await], [0, 2, 1]);
}

#[tokio::test]
async fn invitation_needs_consent_and_room_in_the_mailbox() {
    let server = start_server();
    let ([alice, bob, _], epoch) = trio(&server).await;
    let dave = Device::new(&server, "dave").await;
    let add = async |name: &str| alice.try_commit(name, epoch, json!({ "add": [name] })).await;
    let block = ContactChange::Set(DeviceId::new("alice").unwrap(), Some(ContactState::Blocked));
    server.relay.device("unpublished");
    for name in ["unregistered", "unpublished"] {
        assert_fails(&add(name).await, 409, "no_key_package");
    }
    dave.change_contacts(ContactChange::SetPolicy(AcceptPolicy::Listed)).await;
    assert_fails(&add("dave").await, 403, "not_accepted");
    dave.change_contacts(ContactChange::SetPolicy(AcceptPolicy::Everyone)).await;
    server.relay.update_settings(|settings| settings.mailbox_messages = 1);
    let text = json!({ "recipient_id": "dave", "message_id": "m", "content": "aGk=" });
    bob.call(post("/api/v1/messages/send", &text)).await.expect_status(202);
    assert_fails(&add("dave").await, 429, "mailbox_full");
    dave.change_contacts(block.clone()).await;
    assert_eq!(add("dave").await.json()["device"], "dave");
    assert_eq!((dave.notices().await, alice.log(0).await.position), (0, epoch));

    approve_contact(&server, "dave", "alice").await;
    bob.change_contacts(block).await;
    alice.commit(epoch, json!({ "add": ["bob", "dave"] })).await;
    assert_eq!([dave.notices().await, bob.notices().await], [1, 1]);
}

#[tokio::test]
async fn only_fellow_members_claim_key_packages_despite_a_policy() {
    let server = start_server();
    let ([alice, bob, _], _) = trio(&server).await;
    bob.change_contacts(ContactChange::SetPolicy(AcceptPolicy::Listed)).await;
    let claim =
        || post("/api/v1/key-packages/claim", &json!({ "devices": ["bob"], "group_id": GROUP }));
    assert_eq!(alice.call(claim()).await.json()["key_packages"][0]["key_package"], "aGk=");
    let stranger = Device::new(&server, "mallory").await;
    assert_eq!(stranger.call(claim()).await.json()["key_packages"][0]["error"], "not_accepted");
}

#[tokio::test]
async fn stranger_can_invite_a_device_only_so_often() {
    let server = start_server();
    let (mallory, bob) = (Device::new(&server, "mallory").await, Device::new(&server, "bob").await);
    let create = json!({ "id": "c", "epoch": 0, "commit": "Yw==", "add": ["bob"] });
    for number in 0..=256 {
        let path = format!("/api/v1/groups/{number:016}/commits");
        let response = mallory.call(post(&path, &create)).await;
        response.expect_status(if number < 256 { 200 } else { 429 });
    }
    approve_contact(&server, &bob.name, "mallory").await;
    mallory.commit(0, json!({ "add": ["bob"] })).await;
}

#[tokio::test]
async fn notices_count_toward_the_rate_limit_of_the_sender() {
    let server = start_server();
    let names: Vec<_> = (0..100).map(|number| number.to_string()).collect();
    for name in &names {
        Device::new(&server, name).await;
    }
    let alice = Device::new(&server, "alice").await;
    server.relay.update_settings(|settings| settings.requests_per_second = 1);
    alice.commit(0, json!({ "add": names })).await;
    assert_fails(&alice.try_log(0).await, 429, "rate_limited");
}

#[tokio::test]
async fn members_download_a_file_that_was_shared_before_their_removal() {
    let server = start_server();
    let ([alice, bob, carol], epoch) = trio(&server).await;
    let upload = async |id: &str, data: &str| {
        let chunk = json!({
            "message_id": id, "chunk_data": data, "chunk_index": 0, "total_chunks": 1,
            "is_last": true,
        });
        alice.call(post("/api/v1/files/chunk", &chunk)).await.status
    };
    let share = async |device: &Device<'_>, id: &str| {
        device.call(post(&path("files"), &json!({ "upload_id": id }))).await
    };
    let download =
        |shared: &Value| get(&path(&format!("files/{}", shared["file_id"].as_str().unwrap())));
    assert!(upload("early", "aGVsbG8=").await < 300 && upload("late", "aGk=").await < 300);
    assert_fails(&share(&bob, "early").await, 404, "not_found");
    let early = share(&alice, "early").await.expect_status(200).json();
    assert_eq!(share(&alice, "early").await.json(), early);
    assert_eq!(upload("early", "b3RoZXI=").await, 409, "a shared file should not change");
    alice.commit(epoch, json!({ "remove": ["carol"] })).await;
    let late = share(&alice, "late").await.expect_status(200).json();

    let part = bob.call(download(&early).header("range", "bytes=1-3")).await;
    assert_eq!(part.expect_status(206).text(), "ell");
    assert_eq!(carol.call(download(&early)).await.text(), "hello");
    assert_eq!(bob.call(download(&late)).await.text(), "hi");
    assert_fails(&carol.call(download(&late)).await, 403, "not_a_member");
    let stranger = Device::new(&server, "mallory").await;
    assert_fails(&stranger.call(download(&early)).await, 403, "not_a_member");
    let direct = get(&format!("/api/v1/files/{}", early["file_id"].as_str().unwrap()));
    assert_fails(&stranger.call(direct).await, 404, "not_found");
}

/// A backend that counts and pauses proposals, and rejects those that are charged to Carol.
struct Gate {
    inner: Arc<dyn EntityBackend>,
    pause: Arc<RwLock<()>>,
    proposals: Arc<AtomicUsize>,
    rejection: EntityError,
}

impl EntityBackend for Gate {
    fn read<'a>(
        &'a self,
        entity: &'a EntityId,
        ranges: Vec<RowRange>,
        lock_for: Option<ChangeCause>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<EntityView, EntityError>> {
        self.inner.read(entity, ranges, lock_for, deadline)
    }

    fn propose<'a>(
        &'a self,
        entity: &'a EntityId,
        proposal: EntityProposal,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<CommitOutcome, EntityError>> {
        Box::pin(async move {
            if proposal.change.row_owners.values().any(|owner| owner.user == device_hash("carol")) {
                return Err(self.rejection);
            }
            self.proposals.fetch_add(1, SeqCst);
            let _open = self.pause.read().await;
            self.inner.propose(entity, proposal, deadline).await
        })
    }

    fn watch(&self, entity: &EntityId) -> Result<EntityWatch, EntityError> {
        self.inner.watch(entity)
    }

    fn indexes(&self, kind: EntityKind) -> Result<Vec<EntityId>, EntityError> {
        self.inner.indexes(kind)
    }

    fn features(&self) -> u64 {
        self.inner.features()
    }

    fn secrets(&self) -> Result<Secrets, EntityError> {
        self.inner.secrets()
    }

    fn new_idempotency_key(&self) -> IdempotencyKey {
        self.inner.new_idempotency_key()
    }

    fn derive_idempotency_key(
        &self,
        owner: &str,
        name: &str,
    ) -> Result<IdempotencyKey, EntityError> {
        self.inner.derive_idempotency_key(owner, name)
    }
}

/// Returns the next frame that is not a notice.
async fn next_reply(ws: &mut WsClient) -> Value {
    with_timeout(async {
        loop {
            let frame = ws.next_json().await;
            if frame["type"] != "group" {
                return frame;
            }
        }
    })
    .await
}

/// Sends 10 group messages, and returns after the server has queued them.
async fn queue_sends(ws: &mut WsClient, epoch: u64, round: usize) {
    for number in 0..10 {
        let id = format!("{round}-{number}");
        let frame = json!({
            "type": "group_send", "request_id": id, "group_id": GROUP, "epoch": epoch,
            "messages": [{ "id": id, "content": "aGk=" }],
        });
        ws.send(&frame).await;
    }
    // The server handles frames in order, and rejects this frame at once.
    ws.send(&json!({ "type": "group_read", "request_id": "last" })).await;
    assert_eq!(next_reply(ws).await["request_id"], "last");
}

/// Starts a server behind a [`Gate`], and also returns the gate's pause and counter.
fn start_gated(rejection: EntityError) -> (TestServer, Arc<RwLock<()>>, Arc<AtomicUsize>) {
    let (pause, proposals) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
    let mut config = test_config();
    config.mosa.request_timeout = Duration::from_secs(60);
    let server = server_builder(config).start_with(|cluster| {
        let (pause, proposals) = (Arc::clone(&pause), Arc::clone(&proposals));
        let gate = Gate { inner: cluster.entities.backend(), pause, proposals, rejection };
        ClusterServices { entities: Entities::new(Arc::new(gate)), ..cluster }
    });
    (server, pause, proposals)
}

#[tokio::test]
async fn read_succeeds_if_a_full_disk_rejects_the_sends_in_its_batch() {
    let (server, pause, _) = start_gated(EntityError::Overloaded);
    let ([alice, _, carol], epoch) = trio(&server).await;
    let mut first = WsClient::open(server.address, &alice.key).await;
    let mut ws = WsClient::open(server.address, &carol.key).await;
    let paused = pause.write().await;
    queue_sends(&mut first, epoch, 0).await;
    ws.send(&json!({ "type": "group_read", "request_id": "read", "group_id": GROUP })).await;
    queue_sends(&mut ws, epoch, 0).await;
    drop(paused);
    for _ in 0..11 {
        let reply = next_reply(&mut ws).await;
        let expected = if reply["request_id"] == "read" { "group_result" } else { "error" };
        assert_eq!(reply["type"], expected, "{reply}");
    }
}

#[tokio::test]
async fn concurrent_sends_share_a_transaction_that_a_full_quota_does_not_fail() {
    let (server, pause, proposals) = start_gated(EntityError::NetworkQuotaExceeded);
    let (devices, epoch) = trio(&server).await;
    let mut sockets =
        join_all(devices.iter().map(|one| WsClient::open(server.address, &one.key))).await;
    for (round, senders) in [2, 3].into_iter().enumerate() {
        let (paused, before) = (pause.write().await, proposals.load(SeqCst));
        for ws in &mut sockets[..senders] {
            queue_sends(ws, epoch, round).await;
        }
        drop(paused);
        for (ws, expected) in sockets[..senders].iter_mut().zip(["", "", "network_quota_exceeded"])
        {
            for _ in 0..10 {
                let reply = next_reply(ws).await;
                assert_eq!(reply["code"].as_str().unwrap_or_default(), expected, "{reply}");
            }
        }
        if senders == 2 {
            assert!(proposals.load(SeqCst) - before <= 2, "20 sends should need 2 transactions");
        }
    }
    assert_eq!(devices[2].log(0).await.position, epoch + 40);
    let before = proposals.load(SeqCst);
    devices[2].log(0).await;
    assert_eq!(proposals.load(SeqCst), before, "a read with nothing to re-arm should not write");
}
