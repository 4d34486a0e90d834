//! Devices with stores that survive a crash.

use std::{collections::BTreeMap, sync::Arc, time::UNIX_EPOCH};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::FutureExt as _;
use heliograph_mls::{Bytes, Error, EventKind, Groups, Host, HostError, OpenOptions, Request};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::relay::Relay;

pub(crate) const DAY_MS: u64 = 24 * 60 * 60 * 1000;
pub(crate) type SharedRelay = Arc<Mutex<Relay>>;

/// Runs an operation. The test host never waits.
pub(crate) fn run<T>(operation: impl Future<Output = T>) -> T {
    operation.now_or_never().unwrap()
}

pub(crate) fn ids(ids: &[&str]) -> Vec<String> {
    ids.iter().map(|id| id.to_string()).collect()
}

#[derive(Clone)]
pub(crate) struct TestHost {
    id: String,
    pub(crate) relay: SharedRelay,
    pub(crate) records: BTreeMap<String, Bytes>,
    /// The number of steps until the device loses its network and its disk. Each request and write
    /// has one step before it takes effect and one step after.
    pub(crate) steps_left: usize,
}

impl TestHost {
    fn step(&mut self) -> Result<(), HostError> {
        let failed = HostError { code: "unreachable".into(), message: String::new(), status: None };
        self.steps_left = self.steps_left.checked_sub(1).ok_or(failed)?;
        Ok(())
    }
}

impl Host for TestHost {
    async fn request(&mut self, request: Request) -> Result<Vec<u8>, HostError> {
        self.step()?;
        let response = self.relay.lock().handle(&self.id, &request);
        self.step().and(response)
    }

    async fn write(&mut self, name: String, record: Option<Bytes>) -> Result<(), HostError> {
        self.step()?;
        match record {
            Some(record) => self.records.insert(name, record),
            None => self.records.remove(&name),
        };
        self.step()
    }

    fn now_ms(&self) -> u64 {
        // OpenMLS checks the lifetimes of key packages against the real clock.
        UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 + self.relay.lock().elapsed_ms
    }
}

pub(crate) fn secret(seed: &str) -> [u8; 32] {
    Sha256::digest(seed).into()
}

/// Returns the contact link of the device `id` whose key is derived from `seed`.
pub(crate) fn link_with_key(id: &str, seed: &str) -> String {
    let key = ed25519_dalek::SigningKey::from_bytes(&secret(seed)).verifying_key();
    let key = URL_SAFE_NO_PAD.encode(key);
    format!("heliograph:contact/v2/{id}/{key}/{key}/https%3A%2F%2Frelay")
}

pub(crate) fn link(id: &str) -> String {
    link_with_key(id, id)
}

pub(crate) struct Device {
    pub(crate) groups: Groups<TestHost>,
    seed: String,
    contacts: Vec<String>,
    /// The events that the app has acknowledged.
    pub(crate) events: Vec<EventKind>,
}

impl Device {
    pub(crate) fn new(relay: &SharedRelay, id: &str, contacts: &[&str]) -> Self {
        Self::with_key(relay, id, id, contacts)
    }

    pub(crate) fn with_key(relay: &SharedRelay, id: &str, seed: &str, contacts: &[&str]) -> Self {
        let host = TestHost {
            id: id.into(),
            relay: relay.clone(),
            records: BTreeMap::new(),
            steps_left: 0,
        };
        let contacts: Vec<_> = contacts.iter().map(|id| link(id)).collect();
        let groups = open(host, seed, &contacts, None).unwrap();
        let mut device = Self { groups, seed: seed.into(), contacts, events: Vec::new() };
        run(device.groups.sync()).unwrap();
        device
    }

    /// Opens a copy of the device's store.
    pub(crate) fn copy(&mut self) -> Self {
        let groups = open(self.groups.host().clone(), &self.seed, &self.contacts, None).unwrap();
        Self {
            groups,
            seed: self.seed.clone(),
            contacts: self.contacts.clone(),
            events: self.events.clone(),
        }
    }

    /// Handles the device's notices, and acknowledges its events. Returns the number of notices.
    pub(crate) fn try_receive(&mut self) -> Result<usize, Error> {
        let TestHost { id, relay, .. } = self.groups.host().clone();
        let notices: Vec<_> =
            relay.lock().notices.iter().filter(|notice| notice.0 == id).cloned().collect();
        for notice in &notices {
            run(self.groups.handle_notice(&serde_json::from_str(&notice.1).unwrap()))?;
            relay.lock().notices.remove(notice);
        }
        for _ in 0..100 {
            let events = run(self.groups.take_events())?;
            if events.is_empty() {
                return Ok(notices.len());
            }
            self.events.extend(events.iter().map(|event| event.kind.clone()));
            for events in events.chunk_by(|a, b| a.group_id == b.group_id) {
                let seqs: Vec<_> = events.iter().map(|event| event.seq).collect();
                run(self.groups.acknowledge(&events[0].group_id, &seqs))?;
            }
        }
        panic!("the events do not end");
    }

    /// Receives, and returns the texts of all messages so far.
    pub(crate) fn texts(&mut self) -> Vec<String> {
        self.try_receive().unwrap();
        let text = |event: &EventKind| match event {
            EventKind::Message { data, .. } => Some(String::from_utf8(data.to_vec()).unwrap()),
            _ => None,
        };
        self.events.iter().filter_map(text).collect()
    }

    pub(crate) fn try_send(&mut self, group: &str, text: &str) -> Result<(), Error> {
        run(self.groups.send(group, text, text.as_bytes()))
    }

    pub(crate) fn send(&mut self, group: &str, text: &str) {
        self.try_send(group, text).unwrap();
    }

    pub(crate) fn create(&mut self, users: &[&str]) -> String {
        run(self.groups.create(Some("Hike"), &ids(users))).unwrap().id
    }

    pub(crate) fn member_devices(&self, group: &str) -> Vec<String> {
        let members = self.groups.info(group).unwrap().members;
        members.into_iter().flat_map(|member| member.devices).collect()
    }
}

pub(crate) fn open(
    host: TestHost,
    seed: &str,
    contacts: &[String],
    store_key: Option<&[u8]>,
) -> Result<Groups<TestHost>, Error> {
    let options = OpenOptions {
        secret: secret(seed)[..].into(),
        link: link_with_key(&host.id, seed),
        contacts: contacts.to_vec(),
        records: host.records.clone(),
        store_key: store_key.map(Bytes::from),
    };
    Groups::open(TestHost { steps_left: usize::MAX, ..host }, options)
}

/// Lets the devices handle notices until there are none left for them.
pub(crate) fn settle(devices: &mut [&mut Device]) {
    for _ in 0..20 {
        if devices.iter_mut().map(|device| device.try_receive().unwrap()).sum::<usize>() == 0 {
            return;
        }
    }
    panic!("the devices keep changing the group");
}

/// Checks that the devices share one epoch, and that each of them can write to all others.
pub(crate) fn assert_connected(group: &str, devices: &mut [&mut Device]) {
    settle(devices);
    for sender in 0..devices.len() {
        let text = format!("check {sender} {}", devices[sender].events.len());
        devices[sender].send(group, &text);
        for (index, device) in devices.iter_mut().enumerate() {
            assert!(index == sender || device.texts().last() == Some(&text), "{:?}", device.events);
        }
    }
    let state = |device: &&mut Device| device.groups.info(group).unwrap().authenticator;
    assert!(devices.iter().all(|device| state(device) == state(&devices[0])));
}

/// Returns a relay with a group of Alice, Bob and Carol. They and Dave know each other.
pub(crate) fn trio() -> (SharedRelay, String, [Device; 3]) {
    let relay = SharedRelay::default();
    let [mut alice, mut bob, mut carol] =
        ["alice", "bob", "carol"].map(|id| Device::new(&relay, id, &EVERYONE));
    let group = alice.create(&["bob", "carol"]);
    settle(&mut [&mut alice, &mut bob, &mut carol]);
    (relay, group, [alice, bob, carol])
}

pub(crate) const EVERYONE: [&str; 4] = ["alice", "bob", "carol", "dave"];
