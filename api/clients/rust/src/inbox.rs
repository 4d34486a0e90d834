//! Turns the entries of a mailbox, which the relay controls, into authenticated messages and files.

use std::collections::{HashSet, VecDeque};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::model::MessageId;

use crate::{
    Contact, CryptoError, DeviceEncryptionKey, EnvelopeKind, EnvelopeStore, FileAnnouncement,
    FileNotification, Freshness, MESSAGE_MAGIC, ReceivedMessage, ReplayItem, StoreError,
    contact::looks_like_user_id, crypto::encryption::claimed_sender,
};

/// Maximum number of messages and files that an inbox remembers in memory. This is several times
/// the capacity of a mailbox, and the replay records cover everything that was acknowledged.
const MAX_DELIVERED: usize = 65_536;

/// A message or file of a contact. The relay cannot have chosen or changed any field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authenticated {
    /// The id and the keys of the sender.
    pub sender: Contact,
    /// The id that the sender chose. For a file, this is the upload id.
    pub message_id: MessageId,
    /// The time of encryption according to the sender's clock, in Unix milliseconds.
    pub sent_at_ms: u64,
    /// The content of the message, or the description of the file.
    pub content: Content,
}

/// The content of an [`Authenticated`] mailbox entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// The decrypted content of a message.
    Message(Vec<u8>),
    /// A file that is ready to download.
    File(Box<FileAnnouncement>),
}

impl Authenticated {
    fn kind(&self) -> EnvelopeKind {
        match self.content {
            Content::Message(_) => EnvelopeKind::Message,
            Content::File(_) => EnvelopeKind::File,
        }
    }

    fn replay_item(&self) -> ReplayItem {
        ReplayItem::new(self.kind(), self.message_id.as_str(), self.sent_at_ms)
    }
}

/// The result of opening a mailbox entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Incoming {
    /// A new message or file. Pass it to [`Inbox::record`] before acknowledging the entry.
    Authenticated(Authenticated),
    /// A message or file from a device that is not a contact and claims these keys.
    ///
    /// To accept the request, save the contact and open the entry again. To block the sender, call
    /// [`Client::set_contact`](crate::Client::set_contact) and acknowledge the entry.
    ContactRequest(Contact),
    /// The app has acknowledged this envelope before, or the sender's id has the form of a user id.
    /// Acknowledge the entry and drop it.
    Replay,
    /// This inbox has already returned the message or file. Drop the entry.
    Duplicate,
    /// The entry cannot be authenticated.
    Unreadable(Unreadable),
}

/// The reason why a mailbox entry cannot be authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unreadable {
    /// The entry has no envelope.
    NotEncrypted,
    /// The envelope was modified, or was not encrypted for this device.
    DecryptionFailed,
    /// The keys in the envelope differ from the saved keys of the sender.
    ContactConflict,
    /// The envelope is older than the sender's replay record, so it may be a replay.
    TooOld,
}

impl Unreadable {
    /// Returns the name that the SDKs use for this reason.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotEncrypted => "not_encrypted",
            Self::DecryptionFailed => "decryption_failed",
            Self::ContactConflict => "contact_conflict",
            Self::TooOld => "too_old",
        }
    }
}

/// One stream of received messages. It returns each message or file of a contact at most once.
#[derive(Debug)]
pub struct Inbox {
    store: EnvelopeStore,
    /// Hashes of the sender, kind and id of the entries that were returned.
    delivered: HashSet<blake3::Hash>,
    /// The same hashes, with the oldest first.
    delivery_order: VecDeque<blake3::Hash>,
}

impl Inbox {
    /// Creates an inbox that keeps its replay records in `store`.
    pub fn new(store: EnvelopeStore) -> Self {
        Self { store, delivered: HashSet::new(), delivery_order: VecDeque::new() }
    }

    /// Decrypts and authenticates a mailbox entry. `contact` is the saved contact for the entry's
    /// sender, if there is one.
    ///
    /// # Errors
    /// Returns a [`StoreError`] if the sender's replay record cannot be read.
    pub fn open(
        &mut self,
        key: &DeviceEncryptionKey,
        entry: &ReceivedMessage,
        contact: Option<&Contact>,
    ) -> Result<Incoming, StoreError> {
        let item = match decrypt(key, entry, contact) {
            Ok(item) => item,
            Err(Unreadable::DecryptionFailed) if looks_like_user_id(&entry.sender) => {
                return Ok(Incoming::Replay);
            }
            Err(reason) => return Ok(Incoming::Unreadable(reason)),
        };
        Ok(match self.store.replay_record(&item.sender)?.check(item.replay_item()) {
            Freshness::Replay => Incoming::Replay,
            Freshness::TooOld => Incoming::Unreadable(Unreadable::TooOld),
            Freshness::New if contact.is_none() => Incoming::ContactRequest(item.sender),
            Freshness::New if self.remember(&item) => Incoming::Authenticated(item),
            Freshness::New => Incoming::Duplicate,
        })
    }

    /// Records on disk that the app is done with `items`. Call this before acknowledging their
    /// entries, so that the relay can never deliver them again.
    ///
    /// # Errors
    /// Returns a [`StoreError`] if a replay record cannot be written. Safe to retry.
    pub fn record(&self, items: &[Authenticated]) -> Result<(), StoreError> {
        self.store.record(items.iter().map(|item| (&item.sender, item.replay_item())))
    }

    /// Returns `true` if this inbox has not returned `item` before.
    fn remember(&mut self, item: &Authenticated) -> bool {
        let names = [item.sender.device.as_str(), item.kind().name(), item.message_id.as_str()];
        let hash = blake3::hash(&[&item.sender.key[..], names.join("\n").as_bytes()].concat());
        if !self.delivered.insert(hash) {
            return false;
        }
        self.delivery_order.push_back(hash);
        if self.delivery_order.len() > MAX_DELIVERED
            && let Some(oldest) = self.delivery_order.pop_front()
        {
            self.delivered.remove(&oldest);
        }
        true
    }
}

impl DeviceEncryptionKey {
    /// Decrypts the announcement in a mailbox entry of the type `file`. Does not detect replays.
    ///
    /// # Errors
    /// Returns [`CryptoError`] unless `from` announced the file to this device.
    pub fn decrypt_file_entry(
        &self,
        from: &Contact,
        file: &FileNotification,
    ) -> Result<FileAnnouncement, CryptoError> {
        let upload_id = MessageId::new(file.upload_id.as_deref().ok_or(CryptoError)?);
        self.decrypt_announcement(from, &upload_id.map_err(|_| CryptoError)?, &announcement(file))
    }
}

/// Returns the envelope in a file's mailbox entry, or nothing if the entry has none.
fn announcement(file: &FileNotification) -> Vec<u8> {
    file.announcement.as_ref().and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default()
}

/// Decrypts an entry with the keys in its header, which must be those of `contact` if it is known.
fn decrypt(
    key: &DeviceEncryptionKey,
    entry: &ReceivedMessage,
    contact: Option<&Contact>,
) -> Result<Authenticated, Unreadable> {
    let envelope = entry.file.as_ref().map_or(entry.content.clone(), |it| announcement(it).into());
    if entry.report.is_some() || !envelope.starts_with(&MESSAGE_MAGIC) {
        return Err(Unreadable::NotEncrypted);
    }
    let sender = claimed_sender(&entry.sender, &envelope).ok_or(Unreadable::DecryptionFailed)?;
    if contact.is_some_and(|contact| *contact != sender) {
        return Err(Unreadable::ContactConflict);
    }
    let id = entry.original_id();
    let decrypted = match &entry.file {
        Some(file) => key
            .decrypt_file_entry(&sender, file)
            .map(|file| (file.upload_id.clone(), file.sent_at_ms, Content::File(Box::new(file)))),
        None => key
            .decrypt(&sender, EnvelopeKind::Message, id.as_str(), &envelope)
            .map(|message| (id.clone(), message.sent_at_ms, Content::Message(message.content))),
    };
    let (message_id, sent_at_ms, content) = decrypted.map_err(|_| Unreadable::DecryptionFailed)?;
    Ok(Authenticated { sender, message_id, sent_at_ms, content })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::crypto::encryption::tests::key;

    /// Returns a message from Alice to Bob, for which the relay has chosen the id and the time.
    fn entry(kind: EnvelopeKind, sent_at_ms: u64) -> ReceivedMessage {
        let envelope =
            key("alice", 1).encrypt(&key("bob", 2).contact(), kind, "m1", sent_at_ms, b"hi");
        serde_json::from_value(json!({
            "message_id": "chosen by the relay", "sender_message_id": "m1", "sender_id": "alice",
            "recipient_id": "bob", "content": STANDARD.encode(envelope.unwrap()),
            "priority": "high", "timestamp": 1, "seq": 7,
        }))
        .unwrap()
    }

    #[test]
    fn message_is_returned_once_and_stays_a_replay_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let new_inbox = || Inbox::new(EnvelopeStore::new(dir.path().join("bob.key")));
        let (alice, bob) = (key("alice", 1).contact(), key("bob", 2));
        let (mut inbox, mut entry) = (new_inbox(), entry(EnvelopeKind::Message, 9));
        let expected = Authenticated {
            sender: alice.clone(),
            message_id: MessageId::new("m1").unwrap(),
            sent_at_ms: 9,
            content: Content::Message(b"hi".into()),
        };
        let new = Incoming::Authenticated(expected.clone());
        let request = Incoming::ContactRequest(alice.clone());
        assert_eq!(inbox.open(&bob, &entry, None).unwrap(), request);
        assert_eq!(inbox.open(&bob, &entry, Some(&alice)).unwrap(), new);
        (entry.seq, entry.message_id) = (8, MessageId::random());
        assert_eq!(inbox.open(&bob, &entry, Some(&alice)).unwrap(), Incoming::Duplicate);
        assert_eq!(new_inbox().open(&bob, &entry, Some(&alice)).unwrap(), new);
        inbox.record(&[expected]).unwrap();
        for contact in [Some(&alice), None] {
            assert_eq!(new_inbox().open(&bob, &entry, contact).unwrap(), Incoming::Replay);
        }
    }

    #[test]
    fn former_key_of_a_contact_does_not_block_its_new_key() {
        let dir = tempfile::tempdir().unwrap();
        let mut inbox = Inbox::new(EnvelopeStore::new(dir.path().join("bob.key")));
        let bob = key("bob", 2);
        for alice in [key("alice", 1), key("alice", 3)] {
            let mut entry = entry(EnvelopeKind::Message, 9);
            let envelope = alice.encrypt(&bob.contact(), EnvelopeKind::Message, "m1", 9, b"hi");
            entry.content = envelope.unwrap().into();
            let incoming = inbox.open(&bob, &entry, Some(&alice.contact())).unwrap();
            let Incoming::Authenticated(item) = incoming else { panic!("{incoming:?}") };
            let future =
                |index: u64| Authenticated { sent_at_ms: u64::MAX - index, ..item.clone() };
            inbox.record(&Vec::from_iter((0..=4096).map(future))).unwrap();
        }
    }

    #[test]
    fn envelope_of_a_device_that_is_named_like_a_user_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let (impostor, bob) = (key(&"A".repeat(43), 1), key("bob", 2));
        let envelope = impostor.encrypt(&bob.contact(), EnvelopeKind::Message, "m1", 9, b"hi");
        let mut entry = entry(EnvelopeKind::Message, 9);
        (entry.sender, entry.content) = (impostor.contact().device, envelope.unwrap().into());
        let incoming =
            Inbox::new(EnvelopeStore::new(dir.path().join("bob.key"))).open(&bob, &entry, None);
        assert_eq!(incoming.unwrap(), Incoming::Replay);
    }

    #[test]
    fn unreadable_entries_have_a_reason() {
        let dir = tempfile::tempdir().unwrap();
        let store = EnvelopeStore::new(dir.path().join("bob.key"));
        let (alice, bob) = (key("alice", 1).contact(), key("bob", 2));
        let item = |time: u64| ReplayItem::new(EnvelopeKind::Message, &time.to_string(), time);
        store.record((10..=10 + 4096).map(|time| (&alice, item(time)))).unwrap();
        let mut plaintext = entry(EnvelopeKind::Message, 11);
        plaintext.content = "hi".into();
        let other_signing_key = Contact { signing_key: [7; 32], ..alice.clone() };
        for (entry, contact, reason) in [
            (plaintext, &alice, Unreadable::NotEncrypted),
            (entry(EnvelopeKind::Signal, 11), &alice, Unreadable::DecryptionFailed),
            (entry(EnvelopeKind::Message, 11), &other_signing_key, Unreadable::ContactConflict),
            (entry(EnvelopeKind::Message, 10), &alice, Unreadable::TooOld),
        ] {
            let incoming = Inbox::new(store.clone()).open(&bob, &entry, Some(contact));
            assert_eq!(incoming.unwrap(), Incoming::Unreadable(reason));
        }
    }
}
