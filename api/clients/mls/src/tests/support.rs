//! Devices with stores that survive a crash.
//!
//! The devices `bob` and `bob-tablet` belong to the user `bob`. All keys are derived from these
//! names.

use std::{collections::BTreeMap, sync::Arc};

use ed25519_dalek::SigningKey;
use futures_util::FutureExt as _;
use parking_lot::Mutex;

use super::relay::Relay;
pub(super) use crate::{
    Bytes, ChangeKind, Digest, EndReason, Error, ErrorClass, EventKind, GroupInfo, GroupStatus, Key,
};
use crate::{Groups, Host, HostError, OpenOptions, Request, phrase::UserSecrets};

pub(super) const MINUTE_MS: u64 = 60 * 1000;
pub(super) const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
pub(super) const START_MS: u64 = 1_800_000_000_000;
pub(super) type SharedRelay = Arc<Mutex<Relay>>;

/// Runs an operation. The test host never waits.
pub(super) fn run<T>(operation: impl Future<Output = T>) -> T {
    operation.now_or_never().unwrap()
}

#[derive(Clone)]
pub(super) struct TestHost {
    id: String,
    pub(super) relay: SharedRelay,
    pub(super) records: BTreeMap<String, Bytes>,
    /// The number of steps until the device loses its network and its disk. Each request and write
    /// has one step before it takes effect and one step after.
    pub(super) steps_left: usize,
    pub(super) is_offline: bool,
    /// The number of writes that have taken effect.
    pub(super) writes: usize,
}

fn unreachable() -> HostError {
    HostError { code: "unreachable".into(), message: String::new(), status: None }
}

impl TestHost {
    fn step(&mut self) -> Result<(), HostError> {
        self.steps_left = self.steps_left.checked_sub(1).ok_or_else(unreachable)?;
        Ok(())
    }
}

impl Host for TestHost {
    async fn request(&mut self, request: Request) -> Result<Vec<u8>, HostError> {
        self.step()?;
        if self.is_offline {
            return Err(unreachable());
        }
        let response = self.relay.lock().handle(&self.id, &request);
        self.step().and(response)
    }

    async fn write(&mut self, name: String, record: Option<Bytes>) -> Result<(), HostError> {
        self.step()?;
        self.writes += 1;
        match record {
            Some(record) => self.records.insert(name, record),
            None => self.records.remove(&name),
        };
        self.step()
    }

    fn now_ms(&self) -> u64 {
        self.relay.lock().now_ms()
    }
}

pub(super) fn secret(device: &str) -> SigningKey {
    SigningKey::from_bytes(&Digest::of(&[device.as_bytes()]).0)
}

pub(super) fn key(device: &str) -> Key {
    Key::of(&secret(device))
}

/// Returns the recovery phrase of a device's user.
pub(super) fn phrase(device: &str) -> String {
    let name = device.split('-').next().unwrap();
    let entropy = Digest::of(&[b"phrase", name.as_bytes()]).0;
    bip39::Mnemonic::from_entropy(&entropy[..16]).unwrap().to_string()
}

/// Returns the id of a device's user.
pub(super) fn user(device: &str) -> Key {
    UserSecrets::from_phrase(&phrase(device)).unwrap().user()
}

pub(super) fn users(names: &[&str]) -> Vec<Key> {
    names.iter().map(|name| user(name)).collect()
}

pub(super) struct Device {
    pub(super) id: String,
    pub(super) groups: Groups<TestHost>,
    /// The events that the app has acknowledged, with their groups.
    pub(super) events: Vec<(Digest, EventKind)>,
    /// Whether the app accepts every invitation.
    pub(super) accepts: bool,
}

impl Device {
    pub(super) fn unlinked(relay: &SharedRelay, id: &str) -> Self {
        let host = TestHost {
            id: id.into(),
            relay: relay.clone(),
            records: BTreeMap::new(),
            steps_left: 0,
            is_offline: false,
            writes: 0,
        };
        Self { id: id.into(), groups: open(host, None).unwrap(), events: Vec::new(), accepts: true }
    }

    pub(super) fn new(relay: &SharedRelay, id: &str) -> Self {
        let mut device = Self::unlinked(relay, id);
        run(device.groups.link(&phrase(id))).unwrap();
        device
    }

    /// Opens a copy of the device's store.
    pub(super) fn copy(&mut self) -> Self {
        let groups = open(self.groups.host().clone(), None).unwrap();
        Self { id: self.id.clone(), groups, events: self.events.clone(), accepts: self.accepts }
    }

    /// Handles the device's notices, and acknowledges its events. Returns the number of notices.
    pub(super) fn try_receive(&mut self) -> Result<usize, Error> {
        let relay = self.groups.host().relay.clone();
        let notices: Vec<_> =
            relay.lock().notices.iter().filter(|notice| notice.0 == self.id).cloned().collect();
        for notice in &notices {
            run(self.groups.handle_notice(&serde_json::from_str(&notice.1).unwrap()))?;
            relay.lock().notices.remove(notice);
        }
        for _ in 0..100 {
            for group in self.groups.list() {
                if self.accepts && group.status == GroupStatus::Invited {
                    run(self.groups.accept(&group.id))?;
                }
            }
            if self.take_events()? == 0 {
                return Ok(notices.len());
            }
        }
        panic!("the events do not end");
    }

    pub(super) fn take_events(&mut self) -> Result<usize, Error> {
        let events = run(self.groups.take_events())?;
        for events in events.chunk_by(|a, b| a.group_id == b.group_id) {
            let seqs: Vec<_> = events.iter().map(|event| event.seq).collect();
            self.events.extend(events.iter().map(|event| (event.group_id, event.kind.clone())));
            run(self.groups.acknowledge(&events[0].group_id, &seqs))?;
        }
        Ok(events.len())
    }

    /// Returns the sender and the text of all messages so far.
    pub(super) fn messages(&self) -> Vec<(Option<Key>, String)> {
        let message = |(_, event): &(_, EventKind)| match event {
            EventKind::Message { origin, data } => {
                Some((origin.author.sender, String::from_utf8(data.to_vec()).unwrap()))
            }
            _ => None,
        };
        self.events.iter().filter_map(message).collect()
    }

    /// Receives, and returns the texts of all messages so far.
    pub(super) fn texts(&mut self) -> Vec<String> {
        self.try_receive().unwrap();
        self.messages().into_iter().map(|(_, text)| text).collect()
    }

    pub(super) fn has_event(&self, event: &EventKind) -> bool {
        self.events.iter().any(|(_, other)| other == event)
    }

    /// Receives, and returns the device and the reason of each `device_skipped` event so far.
    pub(super) fn skipped(&mut self) -> Vec<String> {
        self.try_receive().unwrap();
        let events = self.events.iter().map(|(_, event)| serde_json::json!(event));
        let skipped = events.filter(|event| event["type"] == "device_skipped");
        skipped.map(|it| format!("{} {}", it["device"], it["reason"]).replace('"', "")).collect()
    }

    pub(super) fn try_send(&mut self, group: &Digest, text: &str) -> Result<(), Error> {
        run(self.groups.send(group, text, text.as_bytes()))
    }

    pub(super) fn send(&mut self, group: &Digest, text: &str) {
        self.try_send(group, text).unwrap();
    }

    pub(super) fn create(&mut self, names: &[&str]) -> Digest {
        run(self.groups.create(Some("Hike"), &users(names))).unwrap().id
    }

    pub(super) fn add(&mut self, group: &Digest, name: &str) {
        run(self.groups.add(group, &[user(name)])).unwrap();
    }

    pub(super) fn remove(&mut self, group: &Digest, name: &str) {
        run(self.groups.remove(group, &[user(name)])).unwrap();
    }

    pub(super) fn remove_device(&mut self, device: &str) {
        run(self.groups.remove_device(&phrase(device), device)).unwrap();
    }

    pub(super) fn confirm(&mut self, group: &Digest) -> Result<GroupInfo, Error> {
        run(self.groups.sync())?;
        run(self.groups.confirm(group, self.info(group).roster))
    }

    pub(super) fn info(&self, group: &Digest) -> GroupInfo {
        self.groups.info(group).unwrap()
    }

    pub(super) fn listed(&self, group: &Digest) -> Vec<String> {
        self.info(group).members.into_iter().flat_map(|member| member.devices).collect()
    }
}

pub(super) fn open(host: TestHost, store_key: Option<&[u8]>) -> Result<Groups<TestHost>, Error> {
    let options = OpenOptions {
        secret: secret(&host.id).as_bytes()[..].into(),
        device_id: host.id.clone(),
        records: host.records.clone(),
        store_key: store_key.map(Bytes::from),
    };
    Groups::open(TestHost { steps_left: usize::MAX, ..host }, options)
}

/// Lets the devices handle notices until there are none left for them.
pub(super) fn settle(devices: &mut [&mut Device]) {
    for _ in 0..20 {
        if devices.iter_mut().map(|device| device.try_receive().unwrap()).sum::<usize>() == 0 {
            return;
        }
    }
    panic!("the devices keep changing the group");
}

/// Checks that the devices share one roster, and that each of them can write to all others.
pub(super) fn assert_connected(group: &Digest, devices: &mut [&mut Device]) {
    settle(devices);
    for sender in 0..devices.len() {
        let text = format!("check {sender} {}", crate::bytes::random_id());
        devices[sender].send(group, &text);
        for (index, device) in devices.iter_mut().enumerate() {
            let is_received = index == sender || device.texts().last() == Some(&text);
            assert!(
                is_received,
                "{} lacks {text}: {:#?}",
                device.id,
                device.events.last_chunk::<3>()
            );
        }
    }
    assert!(
        devices.iter().all(|device| device.info(group).roster == devices[0].info(group).roster)
    );
}

/// Returns a relay with a group of three users. The first is the admin.
pub(super) fn group_of(names: [&str; 3]) -> (SharedRelay, Digest, [Device; 3]) {
    let relay = SharedRelay::default();
    let mut devices = names.map(|id| Device::new(&relay, id));
    let group = devices[0].create(&names[1..]);
    settle(&mut devices.each_mut());
    (relay, group, devices)
}

pub(super) fn trio() -> (SharedRelay, Digest, [Device; 3]) {
    group_of(["alice", "bob", "carol"])
}
