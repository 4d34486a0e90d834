//! Attacks from inside the attacker's own users, groups and uploads. Each runs until its future is
//! dropped.

use std::{iter, ops::Range, time::Duration};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use ed25519_dalek::SigningKey;
use heliograph_roster::{
    Change, DeviceRecord, Digest, MAX_DEVICE_RECORDS, MAX_DEVICES, MAX_USER_DEVICES, Record,
};
use hyper::Method;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::client::{DEVICES, HostileClient, random_id};
use crate::{clock::unix_seconds, wire::RestClient, workload::random_content};

/// The number of devices of the user that founds groups. The other half belongs to a guest user.
pub(super) const MEMBERS: usize = DEVICES / 2;
/// The number of connections of a flood, which gives each kind of request several on each node.
const CONNECTIONS: usize = 72;
/// The relay's limit for the records or the messages in one request.
const MAX_BATCH: usize = 64;
/// The relay's limit for the entries in a page of the log.
const MAX_PAGE_ENTRIES: usize = 256;
/// The relay's limit for the users in one lookup.
const MAX_LOOKUP_USERS: usize = 32;
/// The relay's limit for a commit, and for its Welcome.
const MAX_COMMIT_BYTES: usize = 320 << 10;
/// The relay's limit for a key package.
const MAX_PACKAGE_BYTES: usize = 4 << 10;
/// The size of a chunk, which is small enough to be admitted on a small disk.
const CHUNK_BYTES: usize = 256 << 10;
/// A position after every entry, because positions stay below 2⁵³.
const END_OF_LOG: u64 = 1 << 53;
/// The longest wait before a request is abandoned, in milliseconds. Most of the large requests
/// take about this long, so the connection closes at any stage of the work.
const MAX_ABANDON_MS: u64 = 100;
/// The id of the upload that is shared with the group. Any id would do.
const UPLOAD_ID: &str = "shared";

/// The end of a group's chain of records. Unlike a `Roster`, it accepts invalid changes.
#[derive(Default)]
struct Chain {
    id: Digest,
    head: Digest,
    length: usize,
}

impl Chain {
    /// Signs `changes` as the next records, and returns the request that appends them.
    fn sign(&mut self, changes: &[Change], key: &SigningKey) -> Value {
        let (index, mut records) = (self.length, Vec::new());
        for change in changes {
            let record = Record::sign(self.head, change.clone(), key);
            let id = if self.length == 0 { record.digest() } else { self.id };
            *self = Self { id, head: record.digest(), length: self.length + 1 };
            records.push(json!({"record": STANDARD.encode(record.encode())}));
        }
        json!({"index": index, "records": records})
    }

    fn path(&self, route: &str) -> String {
        format!("/api/v1/groups/{}/{route}", self.id)
    }
}

/// A user with the most devices that a user may have, key packages, a full group and a file.
///
/// Device 0 signs all roster records. Only the [`MEMBERS`] registered devices get notices.
pub(super) struct Insider<'a> {
    client: &'a HostileClient,
    devices: Vec<DeviceRecord>,
    /// The changes that founded and filled the group.
    changes: Vec<Change>,
    group: Chain,
    file_id: Value,
}

impl<'a> Insider<'a> {
    /// Creates the user and its data on the relay.
    pub(super) async fn create(client: &'a HostileClient) -> Result<Self> {
        let devices = new_user(client, 0..MEMBERS, MAX_DEVICE_RECORDS)?;
        let path = format!("/api/v1/users/{}/devices", devices[0].user());
        for device in 0..MEMBERS {
            let rest = &mut client.rest_client(device, device);
            client.post(rest, &path, &json!({"records": encode(&devices)})).await?;
            let packages = json!({"single_use": [random_content(MAX_PACKAGE_BYTES)],
                "last_resort": random_content(MAX_PACKAGE_BYTES)});
            client.call(rest, Method::PUT, "/api/v1/key-packages", Some(&packages)).await?;
        }
        let mut changes = vec![founding(&devices[0])];
        changes.extend(devices[1..MAX_USER_DEVICES].iter().cloned().map(Change::Device));
        for _ in 1..MAX_DEVICES / MAX_USER_DEVICES {
            changes.extend(invitation(&new_user(client, 0..0, MAX_USER_DEVICES)?));
        }
        let (rest, mut group) = (&mut client.rest_client(0, 0), Chain::default());
        for batch in changes.chunks(MAX_BATCH) {
            let records = group.sign(batch, client.key(0));
            client.post(rest, &group.path("roster"), &records).await?;
        }
        client.post(rest, "/api/v1/files/chunk", &last_chunk(UPLOAD_ID, 1)).await?;
        let file =
            client.post(rest, &group.path("files"), &json!({"upload_id": UPLOAD_ID})).await?;
        Ok(Self { client, devices, changes, group, file_id: file["file_id"].clone() })
    }

    /// Returns the current values for the requests of device 0, by the name of the parameter or
    /// field. An array lists alternatives. Fails if the device has lost its access to the group.
    pub(super) async fn known_values(&self) -> Result<Value> {
        let end = self.read_log(&mut self.client.rest_client(0, 0), END_OF_LOG).await?;
        let ids: Vec<_> = self.devices[..MEMBERS].iter().map(DeviceRecord::id).collect();
        let first = Chain::default().sign(&self.changes[..1], self.client.key(0));
        Ok(json!({
            "userId": ids[0], "recipient_id": ids[0], "device_id": ids, "devices": ids,
            "user": self.devices[0].user(), "records": encode(&self.devices),
            "group_id": self.group.id, "roster": self.group.head,
            "record": first["records"][0]["record"], "epoch": end["epoch"],
            "position": end["position"], "add": self.listed_keys(),
            "upload_id": UPLOAD_ID, "file_id": self.file_id,
        }))
    }

    fn listed_keys(&self) -> Vec<String> {
        let devices = self.changes.iter().filter_map(Change::device);
        devices.map(|device| device.key().to_string()).collect()
    }

    async fn read_log(&self, rest: &mut RestClient, after: u64) -> Result<Value> {
        let path = self.group.path(&format!("log?after={after}"));
        Ok(self.client.call(rest, Method::GET, &path, None).await?)
    }

    fn largest_commit(&self, epoch: &Value) -> Value {
        let content = random_content(MAX_COMMIT_BYTES);
        json!({"id": random_id(), "epoch": epoch, "roster": self.group.head, "commit": content,
            "add": self.listed_keys(), "welcome": content})
    }
}

/// Invites and removes a guest, fills the log of a full group, and reads that log.
pub(super) async fn groups(client: &HostileClient) -> Result<()> {
    let insider = Insider::create(client).await?;
    let (group, guest) = (&insider.group, new_user(client, MEMBERS..DEVICES, MAX_USER_DEVICES)?);
    let step = async |kind: usize, _: usize, rest: &mut RestClient| -> Result<()> {
        // After this read, the next entry causes another notice for the device.
        let epoch = insider.read_log(rest, END_OF_LOG).await?["epoch"].clone();
        match kind {
            0 => {
                let (mut chain, found) = (Chain::default(), founding(&insider.devices[0]));
                let invite = [vec![found], invitation(&guest)].concat();
                for changes in [invite, vec![Change::Remove(guest[0].user())]] {
                    let records = chain.sign(&changes, client.key(0));
                    client.post(rest, &chain.path("roster"), &records).await?;
                }
            }
            1 => {
                for _ in 0..MAX_PAGE_ENTRIES / MAX_BATCH {
                    let message = |_| json!({"id": random_id(), "content": "AA=="});
                    let messages: Vec<_> = (0..MAX_BATCH).map(message).collect();
                    let body = json!({"epoch": epoch, "roster": group.head, "messages": messages});
                    client.post(rest, &group.path("messages"), &body).await?;
                }
            }
            2 => {
                client.post(rest, &group.path("commits"), &insider.largest_commit(&epoch)).await?;
            }
            _ => {
                let page = insider.read_log(rest, 0).await?;
                let last = page["entries"][MAX_PAGE_ENTRIES - 1]["position"].as_u64();
                // The second page has the commits.
                insider.read_log(rest, last.context("the first page is not full")?).await?;
            }
        }
        Ok(())
    };
    check_and_flood(client, 4, step).await
}

/// Sends the largest requests that store almost nothing, so that no quota ends the attack. Half of
/// the connections close before the response.
pub(super) async fn late_failures(client: &HostileClient) -> Result<()> {
    let insider = Insider::create(client).await?;
    let (group, devices, user) = (&insider.group, &insider.devices, insider.devices[0].user());
    // The founder has already accepted, so only the last record is invalid.
    let valid = &insider.changes[1..MAX_BATCH - 1];
    let changes = [vec![founding(&devices[0])], valid.to_vec(), vec![Change::Accept]].concat();
    let mut chain = Chain::default();
    let roster = chain.sign(&changes, client.key(0));
    // Only the last record belongs to another user.
    let records = [devices[1..].to_vec(), new_user(client, 0..0, 1)?].concat();
    let records = json!({"records": encode(&records)});
    // The registered devices and the known user come last.
    let ids: Vec<_> = devices[..MAX_DEVICES].iter().rev().map(DeviceRecord::id).collect();
    let claim = json!({"devices": ids, "group_id": group.id});
    let users = devices[1..MAX_LOOKUP_USERS].iter().map(DeviceRecord::key).chain([user]);
    let lookup = json!({"users": users.map(|user| json!({"user": user})).collect::<Vec<_>>()});
    // Each request has its expected error code, or a pointer to the last item of its response.
    let requests = [
        (chain.path("roster"), Some(roster), "invalid_record"),
        ("/api/v1/key-packages/claim".to_owned(), Some(claim), "/key_packages/255/key_package"),
        ("/api/v1/users/lookup".to_owned(), Some(lookup), "/users/31/records/255"),
        (format!("/api/v1/users/{user}/devices"), Some(records), "invalid_record"),
        (group.path("commits"), Some(insider.largest_commit(&json!(1))), "stale_epoch"),
        ("/api/v1/files/chunk".to_owned(), None, "chunks_missing"),
    ];
    let step = async |kind: usize, connection: usize, rest: &mut RestClient| -> Result<()> {
        let (path, body, expected) = &requests[kind];
        // New content restarts the upload, so the relay stores each chunk and deletes the previous.
        let body = body.clone().unwrap_or_else(|| last_chunk(&format!("part-{connection}"), 2));
        let delay = Duration::from_millis(rand::random_range(1..=MAX_ABANDON_MS));
        let wait = if connection < CONNECTIONS / 2 { Duration::MAX } else { delay };
        match timeout(wait, client.post(rest, path, &body)).await {
            Ok(Ok(response)) => ensure!(response.pointer(expected).is_some(), "no {expected}"),
            Ok(Err(error)) if error.label().ends_with(*expected) => client.count(error.label()),
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => client.count("closed before the response"),
        }
        Ok(())
    };
    check_and_flood(client, requests.len(), step).await
}

/// Runs each kind of step once, and fails unless all have their intended result. Then floods with
/// all kinds. `step` gets its kind, the connection's number, and the REST client of a member.
async fn check_and_flood(
    client: &HostileClient,
    kinds: usize,
    step: impl AsyncFn(usize, usize, &mut RestClient) -> Result<()>,
) -> Result<()> {
    for kind in 0..kinds {
        step(kind, kind, &mut client.rest_client(0, kind % MEMBERS)).await?;
    }
    client.mark_effective();
    let flood = client.repeat(CONNECTIONS, async |connection| {
        let kind = connection % kinds;
        let mut rest = client.rest_client(connection / kinds, kind % MEMBERS);
        loop {
            step(kind, connection, &mut rest).await?;
        }
    });
    flood.await;
    Ok(())
}

/// Signs the additions of a new user's `count` devices. The attacker's devices `own` come first,
/// and the others are not registered.
fn new_user(client: &HostileClient, own: Range<usize>, count: usize) -> Result<Vec<DeviceRecord>> {
    let user = SigningKey::from_bytes(&rand::random());
    let own = own.map(|number| (client.key(number).clone(), client.device(number).id.clone()));
    let invented = iter::repeat_with(|| (SigningKey::from_bytes(&rand::random()), random_id()));
    let devices = own.chain(invented).take(count);
    let records = devices.map(|(key, id)| DeviceRecord::addition(&user, &key, &id));
    Ok(records.collect::<Result<Vec<_>, _>>()?)
}

fn founding(device: &DeviceRecord) -> Change {
    let founded_ms = unix_seconds() * 1000;
    Change::Found { nonce: rand::random(), founded_ms, device: device.clone(), peer: None }
}

/// Returns the changes that invite the user of `devices`, and list these devices.
fn invitation(devices: &[DeviceRecord]) -> Vec<Change> {
    let listings = devices.iter().cloned().map(Change::Device);
    iter::once(Change::Add(devices[0].user())).chain(listings).collect()
}

fn encode(devices: &[DeviceRecord]) -> Vec<String> {
    devices.iter().map(|device| STANDARD.encode(device.encode())).collect()
}

/// Returns the first chunk of an upload, which claims to be the last chunk too.
fn last_chunk(upload_id: &str, total_chunks: u32) -> Value {
    json!({"message_id": upload_id, "chunk_index": 0, "total_chunks": total_chunks,
        "is_last": true, "chunk_data": random_content(CHUNK_BYTES)})
}
