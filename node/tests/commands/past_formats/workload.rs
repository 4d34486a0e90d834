//! The data of a server fixture, and the requests that read it.
//!
//! The tour of the `accounting` module writes every row type that clients can cause, but it also
//! deletes much of its data. This workload runs the tour, and then adds the operator's rows and
//! client data with distinct contents that stays.

use std::{collections::BTreeMap, fs};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use heliograph_cluster_api::model::MAX_INLINE_CONTENT_BYTES;
use heliograph_mesh_wire::{Data, Environment, NodeNum, SecretKey, User};
use heliograph_mosaic_wire::{Filter, FilterElement, Kind, MosaicMessage, Tag};
use serde_json::{Value, json};

use super::replay::{Exchange, Port};
use crate::accounting::{
    mesh::{self, Account, GATEWAY, Gateway, RADIO},
    mosa::{self, Group},
    mosaic::{self, PRIVATE_MESSAGE, PRIVATE_NOTE, user},
    tour::{Tour, field, merge, public_key},
};

/// The text of a message that is sent before the backup, so that the checkpoint contains it.
pub(super) const CHECKPOINTED_TEXT: &str = "stored before the checkpoint";
/// The text of the messages that are sent after the backup, so that only the log contains them.
pub(super) const UNAPPLIED_TEXT: &str = "stored only in the log";
/// The recovery code of the device `dora`.
pub(super) const RECOVERY_CODE: &str = "d0d1d2d3d4d5d6d7d8d9dadbdcdddedf";
/// Size of a group commit and of a Mosaic record that are just large enough to be stored as blobs.
const LARGE_COMMIT_BYTES: usize = 49 << 10;
const LARGE_RECORD_BYTES: usize = 17 << 10;

/// The fixture's node, and the clients that have data on it.
pub(super) struct Workload<'a> {
    tour: &'a Tour,
    /// The requests that read the data. Their responses are not recorded yet.
    pub(super) reads: Vec<Exchange>,
    /// The credentials and ids that a test needs for new writes.
    pub(super) values: BTreeMap<String, String>,
    group: Group,
    /// The Meshtastic account that the tour leaves.
    ann: Account,
}

/// Returns this many bytes, which differ for each `name`.
fn content(name: &str, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// Returns the body of a request that sends a message.
pub(super) fn message(recipient: &str, id: &str, content: impl AsRef<[u8]>) -> Value {
    json!({"recipient_id": recipient, "message_id": id, "content": STANDARD.encode(content)})
}

impl<'a> Workload<'a> {
    /// Writes the data that the backup and the checkpoint contain.
    pub(super) fn run(tour: &'a Tour) -> Self {
        // The secret then has another version than in a new cluster.
        tour.operate("cluster secrets replace pseudonyms --to-version 2");
        let (keys, group) = mosa::run(tour);
        mosaic::run(tour);
        let (ann, password) = mesh::run(tour);
        let [dora, erin] = ["dora", "erin"].map(|id| mosa::register(tour, id, json!({})));
        let names = ["alice", "bob", "dora", "erin", "ann", "gateway_password"].map(str::to_owned);
        let values = keys.into_iter().chain([dora, erin, ann.token.clone(), password]);
        let values = names.into_iter().zip(values).collect();
        let mut workload = Self { tour, reads: Vec::new(), values, group, ann };
        workload.write_messages();
        workload.write_files();
        workload.write_device_settings();
        workload.write_groups();
        workload.write_mesh();
        workload.write_mosaic();
        workload.write_operator_rows();
        workload
    }

    /// Changes the data of each protocol and the cluster's settings once more.
    pub(super) fn run_after_backup(&mut self) {
        let (tour, [dora, erin]) = (self.tour, self.get(["dora", "erin"]));
        self.send(&erin, message("dora", "unapplied", UNAPPLIED_TEXT));
        tour.call(&dora, "POST messages/acknowledge", json!({"message_ids": ["low"]}));
        self.send_file("unapplied-file");
        tour.call(&dora, "PUT contacts/unapplied", json!({"state": "blocked"}));
        self.read(&dora, "contacts/unapplied");
        self.send(&erin, message("dora", "canceled", UNAPPLIED_TEXT));
        tour.get(&erin, "DELETE messages/canceled?recipient_id=dora");
        let invitation = json!({"invite": self.values["invitation"]});
        let [late, banned] =
            ["late", "banned"].map(|id| mosa::register(tour, id, invitation.clone()));
        let rotated = field(&tour.get(&late, "POST auth/rotate"), "api_key");
        self.read(&rotated, "messages/receive/late");
        tour.operate("devices ban banned");
        self.read(&banned, "messages/receive/banned");
        self.post_to_group("unapplied", UNAPPLIED_TEXT);
        self.receive_from_radio(21, UNAPPLIED_TEXT);
        mosaic::Client::connect(tour, (1, "author"), true).submit(
            Kind::MICROBLOG_ROOT,
            &[],
            UNAPPLIED_TEXT.as_bytes(),
        );
        tour.operate("cluster set mailbox-size 33MiB");
        // A restore ends named tokens, so only the data directory has this read.
        let [token] = self.get(["admin_token"]);
        self.reads.push(Exchange::http(Port::Admin, &token, "GET /admin/v1/whoami"));
        self.read_admin("tokens");
    }

    fn get<const N: usize>(&self, names: [&str; N]) -> [String; N] {
        names.map(|name| self.values[name].clone())
    }

    /// Adds a read of a path below `/api/v1/`.
    fn read(&mut self, token: &str, path: &str) {
        self.reads.push(Exchange::http(Port::Client, token, &format!("GET /api/v1/{path}")));
    }

    /// Adds a POST request that changes nothing.
    fn read_with_body(&mut self, token: &str, path: &str, body: Value) {
        let request = Exchange::http(Port::Client, token, &format!("POST /api/v1/{path}"));
        self.reads.push(Exchange { body, ..request });
    }

    /// Adds reads of paths below `/admin/v1/`, which spaces separate.
    fn read_admin(&mut self, paths: &str) {
        let read = |path| Exchange::http(Port::Admin, "", &format!("GET /admin/v1/{path}"));
        self.reads.extend(paths.split(' ').map(read));
    }

    /// Like [`Self::read_admin`], for lists whose pages the query parameter `name` selects.
    fn read_admin_pages(&mut self, name: &str, paths: &str) {
        let first = self.reads.len();
        self.read_admin(paths);
        self.reads[first..].iter_mut().for_each(|read| read.paged_by = Some(name.to_owned()));
    }

    /// Sends a message, and adds a read of its status.
    fn send(&mut self, key: &str, body: Value) {
        let [id, recipient] = ["message_id", "recipient_id"].map(|name| field(&body, name));
        self.tour.call(key, "POST messages/send", body);
        self.read(key, &format!("messages/{id}/status?recipient_id={recipient}"));
    }

    fn write_messages(&mut self) {
        let [alice, dora, erin] = self.get(["alice", "dora", "erin"]);
        for priority in ["low", "normal", "high", "urgent"] {
            let fields = json!({"priority": priority, "receipt": true, "caption": {"für": [1, 2]}});
            self.send(&erin, merge(message("dora", priority, content(priority, 40)), fields));
        }
        let week = json!({"ttl_seconds": 7 * 24 * 3600});
        self.send(&erin, merge(message("dora", "checkpointed", CHECKPOINTED_TEXT), week));
        self.send(&erin, message("dora", "large", content("large", MAX_INLINE_CONTENT_BYTES + 1)));
        // A second sender with the same id gets a suffix.
        self.send(&alice, message("dora", "normal", "from another sender"));
        let acknowledged = merge(message("dora", "acknowledged", "read"), json!({"receipt": true}));
        self.send(&erin, acknowledged.clone());
        self.tour.call(
            &dora,
            "POST messages/acknowledge",
            json!({"message_ids": ["acknowledged"]}),
        );
        // Only the deduplication window still knows this message.
        self.read_with_body(&erin, "messages/send", acknowledged);
        self.read_with_body(&erin, "messages/send", message("dora", "high", "other content"));
        self.send(&erin, message("newcomer", "waiting", "for a device that registers later"));
        for (key, device) in [(&alice, "alice"), (&dora, "dora"), (&erin, "erin")] {
            self.read(key, &format!("messages/receive/{device}"));
        }
    }

    fn send_file(&mut self, id: &str) {
        let [dora, erin] = self.get(["dora", "erin"]);
        let file = json!({
            "recipient_id": "dora", "message_id": id, "file_name": format!("{id}.png"),
            "mime_type": "image/png", "file_data": STANDARD.encode(content(id, 1500)),
        });
        let sent = self.tour.call(&erin, "POST files/send", file);
        self.read(&dora, &format!("files/{}", field(&sent, "file_id")));
    }

    fn write_files(&mut self) {
        self.send_file("photo");
        let [dora, erin] = self.get(["dora", "erin"]);
        let chunk = |id: &str, index: usize| {
            json!({
                "recipient_id": "dora", "message_id": id, "file_name": "film.mp4",
                "chunk_index": index, "total_chunks": 2,
                "chunk_data": STANDARD.encode(content(&format!("{id} {index}"), 1000)),
            })
        };
        self.tour.call(&erin, "POST files/chunk", chunk("film", 1));
        let sent = self.tour.call(&erin, "POST files/chunk", chunk("film", 0));
        self.read(&dora, &format!("files/{}", field(&sent, "file_id")));
        // The test of new writes finishes this upload.
        self.tour.call(&erin, "POST files/chunk", chunk("unfinished", 0));
        let whole = [0, 1].map(|index| content(&format!("unfinished {index}"), 1000)).concat();
        self.values.insert("last_chunk".to_owned(), chunk("unfinished", 1).to_string());
        self.values.insert("file_hash".to_owned(), blake3::hash(&whole).to_string());
    }

    fn write_device_settings(&mut self) {
        let (tour, [alice, bob, dora]) = (self.tour, self.get(["alice", "bob", "dora"]));
        for (path, body) in [
            ("contacts/erin", json!({"state": "approved"})),
            ("contacts/alice", json!({"state": "blocked"})),
            ("contacts/policy", json!({"accept": "known", "written_to": ["bob"]})),
            ("push", tour.push_subscription("dora")),
        ] {
            tour.call(&dora, &format!("PUT {path}"), body);
            self.read(&dora, path);
        }
        self.read_with_body(&alice, "messages/send", message("dora", "blocked", "refused"));
        self.read(&bob, "contacts/alice");
        self.read(&alice, "push");
        let code = mosa::signed(tour, "dora", json!({"new_code": RECOVERY_CODE}));
        tour.call(&dora, "PUT auth/recovery", code);
        let users = ["alice", "bob", "unknown-0"].map(|it| json!({"user": mosa::user_id(it)}));
        self.read_with_body(&alice, "users/lookup", json!({"users": users}));

        let mallory = mosa::register(tour, "mallory", json!({}));
        tour.operate("devices ban mallory");
        self.read(&mallory, "messages/receive/mallory");
        tour.operate("devices quota dora --mailbox-messages 777 --sender-size 5MiB");
        let list = tour.path("devices.csv");
        fs::write(&list, format!("imported,{}\n", STANDARD.encode(public_key("imported"))))
            .unwrap();
        tour.operate(&format!("devices import {list}"));
        let invitation = "devices invite --devices 5 --note neighbors --output json";
        self.values.insert("invitation".to_owned(), field(&tour.operate(invitation), "token"));
        self.read_admin_pages("after", "devices?names=true");
        self.read_admin("devices/waiting invitations");
        for id in "alice bob bob-2 carol dora erin mallory imported".split(' ') {
            self.read_admin(&format!("devices/by-id/{id}"));
        }
    }

    fn post_to_group(&self, id: &str, text: &str) {
        let messages = json!({"messages": [{"id": id, "content": STANDARD.encode(text)}]});
        let line = self.group.line("POST", "messages");
        self.tour.call(&self.values["alice"], &line, self.group.write(messages));
    }

    fn write_groups(&mut self) {
        let (tour, [alice, bob]) = (self.tour, self.get(["alice", "bob"]));
        let log = tour.get(&alice, &self.group.line("GET", "log?after=0"));
        self.group.epoch = log["epoch"].as_u64().unwrap();
        let commit = STANDARD.encode(content("commit", LARGE_COMMIT_BYTES));
        let commit = self.group.write(json!({"id": "large", "commit": commit}));
        let committed = tour.call(&alice, &self.group.line("POST", "commits"), commit);
        self.group.epoch = committed["position"].as_u64().unwrap();
        self.post_to_group("checkpointed", CHECKPOINTED_TEXT);
        self.values.insert("group".to_owned(), self.group.id.clone());
        self.values.insert("group_write".to_owned(), self.group.write(json!({})).to_string());

        let deleted = Group::found(tour, ("bob", &bob));
        tour.operate(&format!("devices delete-group -- {}", deleted.id));
        self.read(&bob, &format!("groups/{}/roster", deleted.id));
    }

    /// Lets a new radio announce itself, report its weather, post `text` and send it to Ann.
    fn receive_from_radio(&self, number: u8, text: &str) {
        let gateway = Gateway::connect(self.tour, &self.values["gateway_password"]);
        let (radio, key) = (NodeNum(0xd000 + u32::from(number)), SecretKey::new([number; 32]));
        let node_info = Data::user(&User::new(radio, "Hill", "H", &key.public_key()), false);
        let weather = Environment { temperature: Some(number.into()), ..Environment::default() };
        gateway.hear(radio, NodeNum::BROADCAST, 1, &node_info);
        gateway.hear(radio, NodeNum::BROADCAST, 2, &Data::environment(weather));
        gateway.hear(radio, NodeNum::BROADCAST, 3, &Data::text(text));
        gateway.hear(radio, self.ann.number, 4, &Data::text(text));
    }

    fn write_mesh(&mut self) {
        let (tour, ann) = (self.tour, self.ann.clone());
        // The tour's last messages then stay in the queue, and start no timers for retries.
        tour.operate(&format!("mesh gateway pause {GATEWAY}"));
        tour.operate(&format!("mesh refund --account {}", ann.number));
        let [owner, suspended] = [("Bea", 4), ("Sam", 5)].map(|(n, s)| mesh::sign_in(tour, n, s));
        tour.operate(&format!("mesh grant --plan team --months 2 --account {}", owner.number));
        tour.call(&owner.token, "POST mesh/account/nodes", json!({"node_id": RADIO}));
        tour.call(&ann.token, "PUT mesh/account/plan-owner", json!({"account": owner.number}));
        tour.call(&owner.token, "POST mesh/members", json!({"account": ann.number}));
        let order = tour.call(&owner.token, "POST mesh/billing/invoices", json!({"plan": "team"}));
        self.read(&owner.token, &format!("mesh/billing/invoices/{}", field(&order, "order_id")));
        self.read(&owner.token, "mesh/members");
        for account in [&owner, &suspended] {
            self.read(&account.token, "mesh/account");
            self.read(&account.token, "mesh/billing/subscription");
        }
        tour.operate(&format!("mesh suspend --account {}", suspended.number));
        self.receive_from_radio(20, CHECKPOINTED_TEXT);

        let second = NodeNum(0xa002);
        tour.operate(&format!("mesh gateway add {second} --login {GATEWAY}"));
        assert!(!mesh::accepts_password(tour.mqtt, "wrong password"));
        for path in ["mesh/nodes", "mesh/weather"] {
            let read = Exchange::http(Port::Client, &owner.token, &format!("GET /api/v1/{path}"));
            self.reads.push(Exchange { paged_by: Some("cursor".to_owned()), ..read });
        }
        self.read(&ann.token, "mesh/messages/a");
        self.read(&ann.token, "mesh/messages/unknown-0");
        self.read_admin_pages("cursor", "mesh/gateways mesh/orders mesh/suspensions");
        self.read_admin(&format!("mesh/gateways/{GATEWAY} mesh/gateways/{second}"));
        self.read_admin(&format!("mesh/nodes/{}/accounts", ann.number));
    }

    fn write_mosaic(&mut self) {
        let tour = self.tour;
        let mut author = mosaic::Client::connect(tour, (1, "author"), true);
        let post = author.submit(Kind::MICROBLOG_ROOT, &[], CHECKPOINTED_TEXT.as_bytes());
        let hidden = author.submit(Kind::MICROBLOG_ROOT, &[], b"hidden");
        author.submit(PRIVATE_NOTE, &[], &content("note", LARGE_RECORD_BYTES));
        let blob = Bytes::from(content("blob", 1200));
        let hash: [u8; 32] = blake3::hash(&blob).into();
        author.request("BlobSubmission", &MosaicMessage::BlobSubmission(hash, blob));
        tour.operate(&format!("mosaic hide {hidden} --reason spam"));
        tour.operate(&format!("mosaic user add {}", user(1)));
        tour.operate(&format!("mosaic user add {} --ttl 30d", user(2)));
        tour.operate("cluster set mosaic-users allowlist");
        tour.operate("cluster set mosaic-inbox moderated");
        let mut stranger = mosaic::Client::connect(tour, (3, "stranger"), true);
        stranger.submit(Kind::REPLY_COMMENT, &Tag::notify(&user(1)), b"waits for approval");

        let query = |element| MosaicMessage::Query([1, 0], 0, Filter::new(&[element]).unwrap());
        let notified = |seed| FilterElement::IncludedTags(Tag::notify(&user(seed)).into());
        for (seed, request) in [
            (None, query(FilterElement::Authors(vec![user(1)]))),
            (Some(1), query(FilterElement::Authors(vec![user(1)]))),
            (Some(3), query(FilterElement::Authors(vec![user(3)]))),
            (Some(2), query(FilterElement::Kinds(vec![PRIVATE_MESSAGE]))),
            (Some(1), query(notified(1))),
            (Some(2), query(notified(2))),
            (None, query(notified(100))),
            (None, MosaicMessage::Get([1, 0], vec![post, hidden])),
            (None, MosaicMessage::BlobGet(hash)),
            (Some(2), MosaicMessage::BlockedSendersGet(user(2))),
        ] {
            self.reads.push(Exchange::mosaic(seed.map(|seed| [seed; 32]), &request));
        }
        self.read_admin("mosaic/hidden mosaic/log mosaic/unapproved mosaic/users");
        self.read_admin_pages("cursor", "mosaic/usage");
    }

    fn write_operator_rows(&mut self) {
        let tour = self.tour;
        for setting in [
            "default-ttl 11days",
            "mailbox-messages 4321",
            "stun-urls stun:stun.example.org:3478",
            "banned-networks 192.0.2.0/24",
            "registration invite",
        ] {
            tour.operate(&format!("cluster set {setting}"));
        }
        let created = tour.operate("cluster tokens create monitor --role viewer --output json");
        self.values.insert("admin_token".to_owned(), field(&created, "token"));
        tour.operate(&format!("cluster certificates --store-ca {}", tour.path("tls")));
        self.read_admin("status authority stuck networks backup");
        for request in ["GET /admin/v1/audit?category=change", "GET /admin/v1/secrets"] {
            self.reads
                .push(Exchange { may_grow: true, ..Exchange::http(Port::Admin, "", request) });
        }
    }
}
