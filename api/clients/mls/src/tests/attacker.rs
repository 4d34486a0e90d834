//! Helpers with which a test plays a hostile member, a thief or a hostile relay.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_roster::{Change, DeviceRecord, Record, Signature};
use openmls::prelude::{DeserializeBytes as _, MlsMessageIn};
use serde_json::{Value, json};

use super::{
    relay::{commit_entry, field, message_entry},
    support::*,
};
use crate::{
    HostError,
    bytes::random_id,
    content::{Header, Kind},
    identity::{DeviceKey, Identity},
    phrase::UserSecrets,
    relay::CommitRequest,
    session::{Candidate, NewPackage, SealedWelcome, Session},
};

pub(super) fn identity(device: &str) -> Identity {
    Identity { user: user(device), device: key(device) }
}

pub(super) fn addition(device: &str) -> DeviceRecord {
    let secrets = UserSecrets::from_phrase(&phrase(device)).unwrap();
    DeviceRecord::addition(&secrets.signing, &secret(device), device).unwrap()
}

/// Returns the addition and the removal of a device.
pub(super) fn device_records(device: &str) -> [DeviceRecord; 2] {
    let secrets = UserSecrets::from_phrase(&phrase(device)).unwrap();
    [addition(device), addition(device).removal(&secrets.signing).unwrap()]
}

/// Replaces the user's signature on a device record with the signature of a device.
pub(super) fn forge(record: &DeviceRecord, signer: &str) -> DeviceRecord {
    let kind = if record.is_removal() { "removal" } else { "addition" };
    let (label, bytes) = (format!("heliograph device {kind} 1\n"), record.encode());
    let subject = &bytes[..bytes.len() - (64 + 1 + 64)];
    let mut forged = json!(record);
    forged["signature"] = json!(Signature::new(&secret(signer), &[label.as_bytes(), subject]));
    field(&forged)
}

fn copy(session: &Session) -> Session {
    session.export().try_into().unwrap()
}

pub(super) fn session_of(device: &mut Device, group: &Digest) -> Option<Session> {
    device.groups.parts(group).1?.keys.session().map(copy)
}

/// Signs a record for the end of the relay's roster, and submits it as the signing device.
pub(super) fn sign_record(
    relay: &SharedRelay,
    group: &Digest,
    signer: &str,
    change: Change,
) -> Result<(), HostError> {
    let mut relay = relay.lock();
    let records = &relay.data.groups[group].records;
    let record = Record::sign(records.last().unwrap().digest(), change, &secret(signer));
    let body =
        json!({"index": records.len(), "records": [{"record": Bytes::from(record.encode())}]});
    relay.append_records(signer, group, &body).map(drop)
}

/// Lets a hostile relay serve a record that it should have refused, and checks that `reader`
/// rejects the record. The relay then withdraws the record.
#[track_caller]
pub(super) fn assert_rejects_record(
    reader: &mut Device,
    group: &Digest,
    signer: &str,
    change: Change,
) {
    reader.try_receive().unwrap();
    let (relay, before) = (reader.groups.host().relay.clone(), reader.info(group));
    let record = Record::sign(before.roster, change, &secret(signer));
    relay.lock().data.groups.get_mut(group).unwrap().records.push(record);
    assert_eq!(run(reader.groups.sync()), Err(Error::InvalidResponse));
    assert_eq!(reader.info(group), before);
    relay.lock().data.groups.get_mut(group).unwrap().records.pop();
}

pub(super) fn post_commit(
    relay: &SharedRelay,
    group: &Digest,
    sender: &str,
    request: CommitRequest,
) {
    let entry = commit_entry(&json!(CommitRequest { id: random_id(), ..request }));
    relay.lock().append(key(sender), group, entry);
}

pub(super) fn post_junk_commit(relay: &SharedRelay, group: &Digest, sender: &str) {
    post_commit(
        relay,
        group,
        sender,
        CommitRequest { commit: Bytes::random(40), ..CommitRequest::default() },
    );
}

pub(super) fn post_message(relay: &SharedRelay, group: &Digest, sender: &str, content: &Bytes) {
    relay.lock().append(key(sender), group, message_entry(&json!(random_id()), &json!(content)));
}

pub(super) fn encrypt(session: &mut Session, sender: &str, text: &str) -> Bytes {
    let header = Header { id: text.into(), sent_at_ms: 0, kind: Kind::Message };
    session.encrypt(&DeviceKey(secret(sender)), &header.encode(text.as_bytes())).unwrap()
}

/// Creates an MLS group with the last-resort packages of any devices, and names `roster` in it.
pub(super) fn build_session(
    relay: &SharedRelay,
    roster: &Digest,
    creator: &str,
    leaves: &[&str],
) -> (Session, CommitRequest) {
    let (relay, key) = (relay.lock(), DeviceKey(secret(creator)));
    let packages = leaves.iter().filter_map(|leaf| relay.data.packages.get(*leaf));
    let candidates =
        packages.filter_map(|stock| Candidate::verify(&field::<Bytes>(&stock.1), relay.now_ms()));
    Session::create((roster, relay.data.groups[roster].head), &key, identity(creator))
        .unwrap()
        .commit(&key, candidates.collect())
        .unwrap()
}

/// Restarts a group with any leaves, and gives the Welcome only to `recipients`.
pub(super) fn post_restart(
    relay: &SharedRelay,
    group: &Digest,
    sender: &str,
    leaves: &[&str],
    recipients: &[&str],
) -> Session {
    let (session, request) = build_session(relay, group, sender, leaves);
    let add = recipients.iter().map(|recipient| key(recipient)).collect();
    post_commit(relay, group, sender, CommitRequest { add, ..request });
    session
}

/// Returns the victim's message `text`, encrypted again `steps` ahead in the victim's ratchet.
///
/// Every member can derive these keys, and copy the signature from the original. OpenMLS has no API
/// for that, so this function makes the same bytes with the victim's session.
pub(super) fn encrypt_ahead(
    victim: &mut Device,
    group: &Digest,
    text: &str,
    steps: usize,
) -> Option<Bytes> {
    let mut session = session_of(victim, group)?;
    (0..steps).for_each(|_| drop(encrypt(&mut session, &victim.id, "skipped")));
    let (id, values, _) = session.export();
    Some(encrypt(&mut (id, values, BTreeMap::new()).try_into().unwrap(), &victim.id, text))
}

/// Replaces a device's key packages with one whose leaf has an encryption key of zeros.
pub(super) fn publish_zero_key(relay: &SharedRelay, device: &str) {
    // Offsets in an `MLSMessage` with a key package (RFC 9420, sections 7.2 and 10).
    const PACKAGE: usize = 4;
    const LEAF: usize = PACKAGE + 4 + 33;
    const SIGNATURE_BYTES: usize = 2 + 64;
    let mut relay = relay.lock();
    let package =
        NewPackage::generate(&DeviceKey(secret(device)), identity(device), relay.now_ms());
    let mut bytes = package.unwrap().public.to_vec();
    bytes[LEAF + 1..LEAF + 33].fill(0);
    let package_end = bytes.len() - SIGNATURE_BYTES;
    let leaf_end = package_end - 1 - SIGNATURE_BYTES;
    for (label, start, end) in
        [("LeafNodeTBS", LEAF, leaf_end), ("KeyPackageTBS", PACKAGE, package_end)]
    {
        let (label, length) = (format!("MLS 1.0 {label}"), 0x4000 | (end - start) as u16);
        let parts =
            [&[label.len() as u8], label.as_bytes(), &length.to_be_bytes(), &bytes[start..end]];
        let signature = Signature::new(&secret(device), &parts);
        bytes[end + 2..end + SIGNATURE_BYTES].copy_from_slice(&signature.0);
    }
    assert!(Candidate::verify(&bytes, relay.now_ms()).is_some());
    let package = json!(Bytes::from(bytes));
    relay.data.packages.insert(device.into(), (vec![package.clone(); 32], package));
}

/// Appends copies of recorded entries, each in the name of its original sender.
pub(super) fn replay(relay: &SharedRelay, group: &Digest, entries: &[Value]) {
    for entry in entries {
        relay.lock().append(field(&entry["sender"]), group, entry.clone());
    }
}

/// An attacker who sees everything that is submitted to the relay, never deletes a secret, and
/// ignores the roster.
#[derive(Default)]
pub(super) struct Spy {
    /// Copies of stores, for the keys of their key packages.
    stores: Vec<Device>,
    /// Sessions by their MLS group id, their epoch and the device that holds them.
    sessions: BTreeMap<(Bytes, u64, String), Session>,
    processed: usize,
    /// The texts that were decrypted, with the device whose keys opened them.
    pub(super) texts: BTreeSet<(String, String)>,
}

impl Spy {
    /// Copies all secrets that a device has now.
    pub(super) fn steal(&mut self, device: &mut Device) {
        for group in device.groups.list() {
            session_of(device, &group.id)
                .into_iter()
                .for_each(|session| self.keep(&device.id, session));
        }
        let packages = |device: &mut Device| device.groups.host().records.get("device").cloned();
        if !self.stores.iter_mut().any(|store| packages(store) == packages(device)) {
            self.stores.push(device.copy());
        }
    }

    pub(super) fn keep(&mut self, holder: &str, session: Session) {
        self.sessions
            .entry((session.export().0, session.epoch(), holder.into()))
            .or_insert(session);
    }

    /// Tries all secrets on the new submissions. Returns the texts that were not known before.
    pub(super) fn listen(&mut self, relay: &SharedRelay) -> Vec<(String, String)> {
        let submitted = relay.lock().submitted[self.processed..].to_vec();
        self.processed += submitted.len();
        let mut found = Vec::new();
        for (sender, entry) in submitted {
            let content: Bytes = field(&entry["content"]);
            let message = MlsMessageIn::tls_deserialize_exact_bytes(&content).unwrap();
            let message = message.try_into_protocol_message().unwrap();
            let (id, epoch) = (message.group_id().as_slice(), message.epoch().as_u64());
            let mut learned = self.open_welcome(&entry);
            for ((.., holder), session) in
                self.sessions.iter().filter(|(at, _)| *at.0 == *id && at.1 == epoch)
            {
                if entry["type"] == "commit" {
                    learned.extend(
                        copy(session).merge(&content, &sender).map(|next| (holder.clone(), next)),
                    );
                } else if let Some(crate::session::Decrypted { plaintext, .. }) =
                    copy(session).decrypt(&content, &sender)
                {
                    let text = Header::decode(&plaintext).unwrap().1;
                    found.push((String::from_utf8(text.into()).unwrap(), holder.clone()));
                }
            }
            learned.into_iter().for_each(|(holder, session)| self.keep(&holder, session));
        }
        found.retain(|text| !text.0.is_empty() && self.texts.insert(text.clone()));
        found
    }

    pub(super) fn can_read(&mut self, relay: &SharedRelay, text: &str) -> bool {
        self.listen(relay);
        self.texts.iter().any(|(known, _)| known == text)
    }

    fn open_welcome(&mut self, entry: &Value) -> Vec<(String, Session)> {
        let Some(bytes) = field::<Option<Bytes>>(&entry["welcome"]) else { return Vec::new() };
        let mut opened = BTreeMap::new();
        for store in &mut self.stores {
            let welcome = SealedWelcome::parse(&bytes).unwrap();
            let package = store.groups.parts(&Digest::default()).0.packages().find(&welcome);
            if let Some(package) = package.filter(|_| !opened.contains_key(&store.id)) {
                opened.extend(
                    Session::join(welcome, &package.secrets)
                        .map(|joined| (store.id.clone(), joined.0)),
                );
            }
        }
        opened.into_iter().collect()
    }
}

/// Returns a spy with the secrets of these devices, and the submissions so far already tried.
pub(super) fn spy(relay: &SharedRelay, devices: &mut [&mut Device]) -> Spy {
    let mut spy = Spy::default();
    devices.iter_mut().for_each(|device| spy.steal(device));
    spy.listen(relay);
    spy
}
