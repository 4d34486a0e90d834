//! Generates the ids, content and priorities of workload messages.

use std::ops::RangeInclusive;

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::SmallRng};

use crate::history::MessageNumber;

/// The minimum content size in bytes, which is that of an encrypted one-word message.
const MIN_CONTENT_BYTES: usize = 32;
/// The maximum content size of an ordinary test message, in bytes. It is about the size of a long
/// text message.
const MAX_CONTENT_BYTES: usize = 700;

/// One in this many test messages is as large as a photo. The relay stores such a message outside
/// the Raft log, as a blob.
const MESSAGES_PER_BLOB: u32 = 40;
/// The range of content sizes for blob messages, in bytes.
const BLOB_BYTES: RangeInclusive<usize> = 64 * 1024..=256 * 1024;

/// Derives each message's id and content from its number.
#[derive(Clone, Debug)]
pub struct MessageGenerator {
    run_id: String,
}

impl MessageGenerator {
    /// Creates the generator for the run with the given id.
    pub fn new(run_id: u32) -> Self {
        Self { run_id: format!("{run_id:08x}") }
    }

    /// Returns the device id of one of this run's clients.
    pub fn device_id(&self, role: &str, number: u32) -> String {
        format!("{role}-{number}-{}", self.run_id)
    }

    /// Returns the `message_id` of a message.
    pub fn message_id(&self, message: MessageNumber) -> String {
        format!("{}-{:x}", self.run_id, message.0)
    }

    /// Returns the message number in `id`, or `None` if the id is not from this run.
    pub fn parse_id(&self, id: &str) -> Option<MessageNumber> {
        let hex = id.strip_prefix(self.run_id.as_str())?.strip_prefix('-')?;
        let number = MessageNumber(u64::from_str_radix(hex, 16).ok()?);
        // Accept the id only if it is exactly the string that this generator creates. For example,
        // reject a number with leading zeros.
        (self.message_id(number) == id).then_some(number)
    }

    /// Returns the Base64-encoded content of a message.
    pub fn content(&self, message: MessageNumber) -> String {
        BASE64.encode(self.content_bytes(message))
    }

    /// Returns the content of a message.
    pub fn content_bytes(&self, message: MessageNumber) -> Vec<u8> {
        let mut rng = SmallRng::seed_from_u64(message.0);
        let lengths = match is_blob(message) {
            true => BLOB_BYTES,
            false => MIN_CONTENT_BYTES..=MAX_CONTENT_BYTES,
        };
        let mut bytes = vec![0; rng.random_range(lengths)];
        rng.fill_bytes(&mut bytes);
        bytes
    }

    /// Returns the number of a test message that is large enough for the relay to store it outside
    /// the Raft log, as a blob.
    pub fn blob_message(number: u32) -> MessageNumber {
        MessageNumber(u64::from(number) << 32 | u64::from(MESSAGES_PER_BLOB - 1))
    }

    /// Returns the priority of a message. Most are normal, but every level occurs.
    pub fn priority(&self, message: MessageNumber) -> u8 {
        match message.0 % 10 {
            0 => 0,
            1 | 2 => 2,
            3 => 3,
            _ => 1,
        }
    }
}

/// Returns `true` if this test message is large enough to be stored outside the Raft log, as a
/// blob.
///
/// A sender's first messages are never blobs. The reason is that a new cluster rejects blobs until
/// all nodes have announced support for them.
fn is_blob(message: MessageNumber) -> bool {
    let count = message.0 as u32;
    count % MESSAGES_PER_BLOB == MESSAGES_PER_BLOB - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_ids_round_trip_and_foreign_ids_are_rejected() {
        let generator = MessageGenerator::new(0x12ab);
        let message = MessageNumber(0x1_0000_0007);
        assert_eq!(generator.parse_id(&generator.message_id(message)), Some(message));
        assert_eq!(generator.parse_id(&MessageGenerator::new(7).message_id(message)), None);
        for foreign in ["", "000012ab", "000012ab-", "000012ab-07", "000012ab-x", "000012ab-+7"] {
            assert_eq!(generator.parse_id(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn content_is_deterministic_and_differs_between_messages() {
        let generator = MessageGenerator::new(1);
        let [a, b] = [1, 2].map(|n| generator.content(MessageNumber(n)));
        assert_eq!(a, generator.content(MessageNumber(1)));
        assert_ne!(a, b);
        let large = (0..100).filter(|n| generator.content(MessageNumber(*n)).len() > 80 * 1024);
        assert_eq!(large.collect::<Vec<_>>(), [39, 79]);
    }

    #[test]
    fn generator_uses_all_priorities() {
        let generator = MessageGenerator::new(1);
        let seen: std::collections::BTreeSet<_> =
            (0..10).map(|n| generator.priority(MessageNumber(n))).collect();
        assert_eq!(seen.len(), 4);
    }
}
