//! What the cluster knows of senders who name nobody with their files: the files that seek somebody, and the last messages,
//! under whose ids those may come. An entity for each such sender, and a list of them that all nodes follow. To whom a
//! message went is sealed by its id: who reads the rows learns of none that a file has not come for.

use std::time::Duration;

use heliograph_cluster_api::{
    entities::{
        EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, Row, Transaction,
        TxnError,
    },
    model::DeviceId,
};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

use crate::entity_list::scan_list;

/// The list; one entity.
const SENDER_LIST_KIND: EntityKind = EntityKind(18);
/// What is known of a sender.
const SENDER_UPLOADS_KIND: EntityKind = EntityKind(17);
/// Senders that are listed at most. Then the one goes that was there longest, and comes again with its next file.
const MAX_LISTED_SENDERS: usize = 4_096;
/// For so long nobody is listed anew.
const RELIST_INTERVAL_MS: u64 = 24 * 60 * 60 * 1000;
/// Files of a sender that are known at most, and messages. Then the oldest goes.
pub(super) const MAX_TRACKED_PER_SENDER: usize = 100;
/// After so long without either nothing is known of a sender.
const IDLE_TTL: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Where the names of listed senders are.
const SENDER_RANGE: [&str; 2] = ["", "g"];
/// Where files are, by their ids; '0' follows '/'.
const FILE_RANGE: [&str; 2] = ["f/", "f0"];
/// Where messages are, by what [`RecipientCipher`] makes of the ids that files would have.
const MESSAGE_RANGE: [&str; 2] = ["m/", "m0"];

/// Since when something is known, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RecordedAt(u64);
impl Row for RecordedAt {}

/// A message, and since when it is known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SentMessageRow {
    nonce: [u8; NONCE_LEN],
    /// Its recipient.
    #[serde(with = "serde_bytes")]
    ciphertext: Vec<u8>,
    recorded_at: RecordedAt,
}
impl Row for SentMessageRow {}

/// What follows from the id that a file would have, which is on no disk until the file comes.
struct RecipientCipher([u8; 32]);

impl RecipientCipher {
    fn new(file: &str) -> Self {
        Self(blake3::derive_key(
            "heliograph 1 recipients of messages that files may come for",
            file.as_bytes(),
        ))
    }

    /// Where messages under the id are.
    fn key_range(&self) -> [String; 2] {
        let prefix = blake3::keyed_hash(&self.0, b"").to_hex();
        [
            format!("{}{}/", MESSAGE_RANGE[0], &prefix[..32]),
            format!("{}{}0", MESSAGE_RANGE[0], &prefix[..32]),
        ]
    }

    fn key(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &self.0).expect("it has 32 bytes"))
    }

    /// The place of a message to `recipient`, and what is kept there. The same recipient makes the same of it, and each
    /// another nonce.
    fn encrypt(&self, recipient: &DeviceId, recorded_at: RecordedAt) -> (String, SentMessageRow) {
        let hash = blake3::keyed_hash(&self.0, recipient.as_str().as_bytes());
        let nonce = *hash.as_bytes().first_chunk().expect("a hash is longer");
        let mut ciphertext = recipient.as_str().as_bytes().to_vec();
        self.key()
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::empty(),
                &mut ciphertext,
            )
            .expect("an id is short");
        let row_key = format!("{}{}", self.key_range()[0], &hash.to_hex()[..32]);
        (row_key, SentMessageRow { nonce, ciphertext, recorded_at })
    }

    fn decrypt(
        &self,
        SentMessageRow { nonce, mut ciphertext, .. }: SentMessageRow,
    ) -> Result<DeviceId, TxnError> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let plaintext = self.key().open_in_place(nonce, Aad::empty(), &mut ciphertext);
        let plaintext = plaintext.ok().and_then(|id| std::str::from_utf8(id).ok());
        plaintext.and_then(|id| DeviceId::new(id).ok()).ok_or(TxnError::Malformed)
    }
}

/// A sender tells the list that it names nobody, and itself that nothing came for long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Signal;
impl Row for Signal {}

/// Where the list is.
pub(crate) fn sender_list_entity() -> EntityId {
    EntityId::new(SENDER_LIST_KIND, "all").expect("a word is a key")
}

/// What is known of a sender.
pub(super) fn uploads_entity(sender: &DeviceId) -> EntityId {
    EntityId::for_device(SENDER_UPLOADS_KIND, sender)
}

/// How a sender is called on the list.
pub(super) fn sender_key(sender: &str) -> String {
    blake3::hash(sender.as_bytes()).to_hex()[..32].to_owned()
}

/// All names on the list.
pub(super) fn list_senders(txn: &mut Transaction<'_>) -> Result<Vec<String>, TxnError> {
    let entries = scan_list::<RecordedAt>(txn, SENDER_RANGE, usize::MAX)?;
    Ok(entries.into_iter().map(|(key, _)| key).collect())
}

/// A file seeks somebody. Answers whether that is news, and to whom messages went under its id.
pub(super) fn register_file(
    txn: &mut Transaction<'_>,
    file: &str,
) -> Result<(bool, Vec<DeviceId>), TxnError> {
    let row_key = format!("{}{file}", FILE_RANGE[0]);
    let is_new = txn.get::<RecordedAt>(&row_key)?.is_none();
    if is_new {
        evict_oldest_if_full::<RecordedAt>(
            txn,
            FILE_RANGE,
            MAX_TRACKED_PER_SENDER,
            |recorded_at| *recorded_at,
        )?;
        let now = RecordedAt(txn.now()?);
        txn.put(row_key, &now);
        txn.set_timer("", IDLE_TTL, &Signal);
        txn.send_to_entity(&sender_list_entity(), &Signal);
    }
    let cipher = RecipientCipher::new(file);
    let [from, to] = cipher.key_range();
    let message_rows = txn.scan::<SentMessageRow>(from, to, MAX_TRACKED_PER_SENDER)?;
    let recipients = message_rows.into_iter().map(|(_, message_rows)| cipher.decrypt(message_rows));
    Ok((is_new, recipients.collect::<Result<_, _>>()?))
}

/// Its sender sent messages, each under the id that a file would have. Answers which of them a file seeks.
pub(super) fn record_messages(
    txn: &mut Transaction<'_>,
    messages: &[(String, DeviceId)],
) -> Result<Vec<usize>, TxnError> {
    let recorded_at = RecordedAt(txn.now()?);
    let mut matched = Vec::new();
    for (index, (file, recipient)) in messages.iter().enumerate() {
        let (row_key, message) = RecipientCipher::new(file).encrypt(recipient, recorded_at);
        if txn.get::<SentMessageRow>(&row_key)?.is_none() {
            evict_oldest_if_full::<SentMessageRow>(
                txn,
                MESSAGE_RANGE,
                MAX_TRACKED_PER_SENDER,
                |row| row.recorded_at,
            )?;
            txn.put(row_key, &message);
        }
        if txn.get::<RecordedAt>(format!("{}{file}", FILE_RANGE[0]))?.is_some() {
            matched.push(index);
        }
    }
    txn.set_timer("", IDLE_TTL, &Signal);
    Ok(matched)
}

/// Has the oldest one go where there are as many as may be.
fn evict_oldest_if_full<T: Row>(
    txn: &mut Transaction<'_>,
    [from, to]: [&str; 2],
    capacity: usize,
    recorded_at: impl Fn(&T) -> RecordedAt,
) -> Result<(), TxnError> {
    let entries = txn.scan::<T>(from, to, usize::MAX)?;
    if entries.len() >= capacity
        && let Some((oldest, _)) = entries.iter().min_by_key(|(_, entry)| recorded_at(entry).0)
    {
        txn.delete(oldest);
    }
    Ok(())
}

/// What is known of senders.
pub(crate) struct SenderUploadsHandler;

impl EntityHandler for SenderUploadsHandler {
    fn kind(&self) -> EntityKind {
        SENDER_UPLOADS_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let Signal = message.decode()?;
        let files = txn.scan::<RecordedAt>(FILE_RANGE[0], FILE_RANGE[1], usize::MAX)?.into_iter();
        let messages =
            txn.scan::<SentMessageRow>(MESSAGE_RANGE[0], MESSAGE_RANGE[1], usize::MAX)?.into_iter();
        let row_keys: Vec<_> =
            files.map(|(row_key, _)| row_key).chain(messages.map(|(row_key, _)| row_key)).collect();
        row_keys.iter().for_each(|row_key| txn.delete(row_key));
        Ok(())
    }
}

/// The list of them.
pub(crate) struct SenderListHandler;

impl EntityHandler for SenderListHandler {
    fn kind(&self) -> EntityKind {
        SENDER_LIST_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let Signal = message.decode()?;
        let (key, now_ms) = (sender_key(message.from.key.as_str()), txn.now()?);
        if txn
            .get::<RecordedAt>(&key)?
            .is_some_and(|recorded_at| now_ms < recorded_at.0 + RELIST_INTERVAL_MS)
        {
            return Ok(());
        }
        evict_oldest_if_full::<RecordedAt>(txn, SENDER_RANGE, MAX_LISTED_SENDERS, |recorded_at| {
            *recorded_at
        })?;
        txn.put(key, &RecordedAt(now_ms));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::{OutboxMessage, TestEntity, encode};

    use super::*;

    fn device(name: &str) -> DeviceId {
        DeviceId::new(name).unwrap()
    }

    fn id(number: usize) -> String {
        format!("{number:032x}")
    }

    #[test]
    fn file_and_message_match_in_either_order() {
        let mut entity = TestEntity::new(uploads_entity(&device("alice")));
        let (first, change) = entity.transact(|txn| register_file(txn, &id(1))).unwrap();
        assert_eq!(first, (true, vec![]));
        assert_eq!(change.outbox, [OutboxMessage::Entity(sender_list_entity(), encode(&Signal))]);
        let messages = [(id(2), device("bob")), (id(1), device("carol"))];
        assert_eq!(entity.transact(|txn| record_messages(txn, &messages)).unwrap().0, [1]);
        let more = [(id(2), device("dave"))];
        assert!(entity.transact(|txn| record_messages(txn, &more)).unwrap().0.is_empty());
        let (is_new, mut found) = entity.transact(|txn| register_file(txn, &id(2))).unwrap().0;
        found.sort();
        assert_eq!((is_new, found), (true, vec![device("bob"), device("dave")]));
        assert!(!entity.transact(|txn| register_file(txn, &id(2))).unwrap().0.0);

        let idle_timeout = EntityMessage::new(uploads_entity(&device("alice")), encode(&Signal));
        entity.transact(|txn| SenderUploadsHandler.on_message(txn, &idle_timeout)).unwrap();
        assert_eq!(entity.transact(|txn| register_file(txn, &id(2))).unwrap().0, (true, vec![]));
    }

    #[test]
    fn sender_at_capacity_evicts_oldest_entry() {
        let mut entity = TestEntity::new(uploads_entity(&device("mallory")));
        for number in 0..=MAX_TRACKED_PER_SENDER {
            entity.now_ms += 1;
            entity.transact(|txn| register_file(txn, &id(number))).unwrap();
            let message = [(id(1_000 + number), device("bob"))];
            entity.transact(|txn| record_messages(txn, &message)).unwrap();
        }
        let mut is_new = |number| entity.transact(|txn| register_file(txn, &id(number))).unwrap().0;
        assert_eq!(is_new(MAX_TRACKED_PER_SENDER), (false, vec![]));
        assert_eq!(is_new(1_000), (true, vec![]), "the oldest went");
        assert_eq!(is_new(1_001), (true, vec![device("bob")]));
    }

    #[test]
    fn sender_list_deduplicates_and_evicts_oldest() {
        let mut list = TestEntity::new(sender_list_entity());
        list.now_ms = 1;
        let mut list_sender = |sender: String| {
            list.now_ms += 1;
            let signal = EntityMessage::new(uploads_entity(&device(&sender)), encode(&Signal));
            list.transact(|txn| SenderListHandler.on_message(txn, &signal)).unwrap();
            list.transact(list_senders).unwrap().0
        };
        assert_eq!(list_sender("alice".into()), [sender_key("alice")]);
        assert_eq!(list_sender("alice".into()), [sender_key("alice")]);
        let mut full = TestEntity::new(sender_list_entity());
        full.now_ms = 1_000_000;
        for first in (0..MAX_LISTED_SENDERS as u64).step_by(256) {
            let put = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
                for number in first..first + 256 {
                    txn.put(sender_key(&number.to_string()), &RecordedAt(number));
                }
                Ok(())
            };
            full.transact(put).unwrap();
        }
        let signal = EntityMessage::new(uploads_entity(&device("alice")), encode(&Signal));
        full.transact(|txn| SenderListHandler.on_message(txn, &signal)).unwrap();
        let keys = full.transact(list_senders).unwrap().0;
        assert_eq!(keys.len(), MAX_LISTED_SENDERS);
        assert!(keys.contains(&sender_key("alice")) && !keys.contains(&sender_key("0")));
    }
}
