//! The messages that this device has to send to a group, and the devices that do not get them.
//!
//! **Invariant:** the encrypted messages are at the front of the queue, in the order of their
//! encryption. A message keeps its ciphertext until the relay accepts it or a commit intervenes.
//!
//! **Invariant:** a message of the app leaves the queue only as accepted, or as failed.

use std::collections::{BTreeMap, VecDeque};

use heliograph_roster::Key;
use serde::{Deserialize, Serialize};

use super::{
    ids::{AcceptedIds, content_hash},
    losses::Presence,
    volume::Volume,
};
use crate::{
    bytes::{Bytes, random_id},
    content::{Header, Kind, Span},
    error::Error,
    relay::SealedMessage,
    tracked::Tracked,
};

/// The number of messages that a device can write to one group while it is offline.
const MAX_UNSENT_MESSAGES: usize = 256;
/// The relay's limits for one request with messages.
const MAX_BATCH_MESSAGES: usize = 64;
const MAX_BATCH_BYTES: usize = 256 * 1024;
/// Each attempt to add a skipped device costs a request, so the next attempt waits this long.
const SKIP_INTERVAL_MS: u64 = 60 * 1000;

/// A message that the relay has not accepted yet.
#[derive(Serialize, Deserialize)]
pub(crate) struct Unsent {
    /// The app's id for the message, or `None` if the app did not write the message.
    id: Option<String>,
    plaintext: Bytes,
    /// Whether the message is no reason for a push notification.
    pub(crate) is_silent: bool,
    /// The ciphertext for the current session. Every retry sends the same bytes.
    sealed: Option<SealedMessage>,
    /// The hash by which a retry is recognized, if the plaintext does not determine it.
    #[serde(default)]
    file_hash: Option<Bytes>,
    /// Whether the message reports this device's losses. Such a message is no reason for a commit,
    /// because any member can cause it.
    #[serde(default)]
    is_report: bool,
}

impl Unsent {
    /// Returns a message of the app. `file_hash` identifies the plaintext of a file.
    pub(crate) fn new(header: &Header, body: &[u8], file_hash: Option<Bytes>) -> Self {
        let (id, plaintext) = (Some(header.id.clone()), header.encode(body));
        Self { id, plaintext, is_silent: false, sealed: None, file_hash, is_report: false }
    }

    /// Returns a message that the app did not write.
    fn internal(kind: Kind, now_ms: u64) -> Self {
        let is_report = matches!(kind, Kind::Missed { .. });
        let header = Header { id: random_id(), sent_at_ms: now_ms, kind };
        Self { id: None, is_silent: true, is_report, ..Self::new(&header, &[], None) }
    }

    fn content_hash(&self) -> Bytes {
        let of_plaintext = || {
            let (header, body) = Header::decode(&self.plaintext)?;
            Some(content_hash(&header.id, &header.kind, body))
        };
        self.file_hash.clone().or_else(of_plaintext).unwrap_or_default()
    }
}

/// The messages of one request.
pub(super) struct Batch {
    pub(super) messages: Vec<SealedMessage>,
    /// Whether no message is a reason for a push notification.
    pub(super) is_silent: bool,
}

stored_as_bool! {
    /// The other devices' knowledge of the group's name.
    pub(super) enum NameState {
        /// A member has sent the name since the session last got new leaves.
        Announced = false,
        /// The session has leaves that may not know the name.
        Due = true,
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Stored {
    unsent: VecDeque<Unsent>,
    accepted_ids: AcceptedIds,
    #[serde(rename = "is_name_due")]
    name: NameState,
    /// The listed devices that had no usable key package, with the time of the last attempt.
    skipped: BTreeMap<Key, u64>,
    #[serde(default)]
    presence: Presence,
}

/// The outgoing side of one group.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Outbox {
    pub(super) stored: Tracked<Stored>,
    /// The messages that this device has sent since it last tried to acknowledge the log.
    #[serde(skip)]
    pub(crate) sent: Volume,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.stored.unsent.is_empty()
    }

    /// Returns the ids of the app's unsent messages.
    pub(super) fn unsent_ids(&self) -> Vec<String> {
        self.stored.unsent.iter().filter_map(|message| message.id.clone()).collect()
    }

    /// Returns `true` if an unsent message justifies the commits that it needs.
    pub(super) fn has_messages(&self) -> bool {
        self.stored.unsent.iter().any(|message| !message.is_report)
    }

    pub(super) fn has_report(&self) -> bool {
        self.stored.unsent.iter().any(|message| message.is_report)
    }

    /// Returns `true` if a message of the app is not encrypted yet.
    pub(super) fn has_unsealed_message(&self) -> bool {
        self.stored.unsent.iter().any(|message| message.id.is_some() && message.sealed.is_none())
    }

    /// Returns `true` if the relay has recently accepted this message of this device.
    pub(crate) fn is_accepted(&self, id: &str) -> bool {
        self.stored.accepted_ids.contains(id)
    }

    /// Returns `true` if a message repeats one that is queued or delivered. Fails if the id was
    /// used for other content.
    pub(super) fn is_duplicate(&self, id: &str, message: &Unsent) -> Result<bool, Error> {
        let hash = message.content_hash();
        match self.stored.unsent.iter().find(|unsent| unsent.id == message.id) {
            Some(unsent) if unsent.content_hash() != hash => Err(Error::MessageConflict),
            Some(_) => Ok(true),
            None => self.stored.accepted_ids.is_duplicate(id, &hash),
        }
    }

    /// Queues a message of the app that is no duplicate.
    pub(super) fn queue(&mut self, id: &str, message: Unsent) -> Result<(), Error> {
        if self.stored.unsent.len() >= MAX_UNSENT_MESSAGES {
            return Err(Error::BacklogFull);
        }
        self.stored.accepted_ids.remove(id);
        self.stored.unsent.push_back(message);
        Ok(())
    }

    /// Queues a report of the messages that this device has missed.
    pub(super) fn queue_report(&mut self, spans: Vec<Span>, now_ms: u64) {
        self.stored.unsent.push_back(Unsent::internal(Kind::Missed { spans }, now_ms));
    }

    /// Queues the group's name before all other messages, if some members may not know it.
    pub(super) fn queue_name(&mut self, name: &str, now_ms: u64) {
        if self.stored.name == NameState::Due {
            self.set_name_state(NameState::Announced);
            let unsent = &mut self.stored.unsent;
            let index = unsent.iter().take_while(|message| message.sealed.is_some()).count();
            unsent.insert(index, Unsent::internal(Kind::Name { name: name.to_owned() }, now_ms));
        }
    }

    pub(super) fn set_name_state(&mut self, state: NameState) {
        self.stored.name = state;
    }

    /// Returns the first messages, and encrypts those that have no ciphertext yet.
    pub(super) fn seal_batch(
        &mut self,
        mut encrypt: impl FnMut(&[u8]) -> Result<Bytes, Error>,
    ) -> Result<Batch, Error> {
        let (mut batch, mut bytes) = (Batch { messages: Vec::new(), is_silent: true }, 0);
        for message in self.stored.unsent.iter_mut().take(MAX_BATCH_MESSAGES) {
            let sealed = match message.sealed.take() {
                Some(sealed) => sealed,
                None => SealedMessage { id: random_id(), content: encrypt(&message.plaintext)? },
            };
            let sealed = message.sealed.insert(sealed);
            bytes += sealed.content.len();
            if bytes > MAX_BATCH_BYTES {
                break;
            }
            batch.messages.push(sealed.clone());
            batch.is_silent &= message.is_silent;
        }
        Ok(batch)
    }

    /// Discards all ciphertexts, because a commit that adds these devices has ended their epoch.
    pub(super) fn start_epoch(&mut self, added: &[Key]) {
        self.stored.skipped.retain(|key, _| !added.contains(key));
        self.stored.unsent.iter_mut().for_each(|message| message.sealed = None);
    }

    /// Removes and returns the message that the relay has accepted under this id, if there is one.
    pub(super) fn mark_accepted(&mut self, sealed_id: &str, position: u64) -> Option<Unsent> {
        let is_accepted =
            |message: &Unsent| message.sealed.as_ref().is_some_and(|sealed| sealed.id == sealed_id);
        let index = self.stored.unsent.iter().position(is_accepted)?;
        let message = self.stored.unsent.remove(index)?;
        if let Some(id) = &message.id {
            self.stored.accepted_ids.insert(id, message.content_hash(), position);
        }
        Some(message)
    }

    /// Notes that a member has missed these parts of the log. Returns `true` if that may concern a
    /// message of this device.
    pub(super) fn mark_missed(&mut self, spans: &[Span]) -> bool {
        self.stored.accepted_ids.mark_missed(spans)
    }

    /// Gives up all unsent messages. Returns the ids of those that the app must learn about.
    #[must_use]
    pub(super) fn fail_all(&mut self) -> Vec<String> {
        self.stored.unsent.drain(..).filter_map(|message| message.id).collect()
    }

    /// Returns `true` if a device had no usable key package a moment ago.
    pub(super) fn was_just_skipped(&self, device: &Key, now_ms: u64) -> bool {
        let skipped_ms = self.stored.skipped.get(device);
        skipped_ms.is_some_and(|at| (*at..at + SKIP_INTERVAL_MS).contains(&now_ms))
    }

    /// Notes that a device has no usable key package. Returns `true` if that is news.
    pub(super) fn skip(&mut self, device: Key, now_ms: u64) -> bool {
        self.stored.skipped.insert(device, now_ms).is_none()
    }

    /// Forgets the skipped devices that are no longer missing from the session.
    pub(super) fn retain_skipped(&mut self, is_missing: impl Fn(&Key) -> bool) {
        if !self.stored.skipped.keys().all(&is_missing) {
            self.stored.skipped.retain(|key, _| is_missing(key));
        }
    }

    /// Returns `true` if a device of the session may have gone offline since its last check.
    pub(super) fn needs_presence_check(&self, device: &Key, now_ms: u64) -> bool {
        self.stored.presence.needs_check(device, now_ms)
            && !self.stored.skipped.contains_key(device)
    }

    pub(super) fn presence_mut(&mut self) -> &mut Presence {
        &mut self.stored.presence
    }
}
