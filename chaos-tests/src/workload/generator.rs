//! What is sent.

use std::ops::RangeInclusive;

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use rand::{Rng as _, RngCore as _, SeedableRng as _, rngs::SmallRng};

use crate::history::MessageNumber;

/// The shortest content, in bytes: what a sealed "yes" has.
const MIN_CONTENT_BYTES: usize = 32;
/// The longest content, in bytes: a long text.
const MAX_CONTENT_BYTES: usize = 700;

/// One content in so many is too large for a row of the cluster: a picture.
const MESSAGES_PER_BLOB: u32 = 40;
/// Their lengths, in bytes.
const BLOB_BYTES: RangeInclusive<usize> = 64 * 1024..=256 * 1024;

/// Makes the ids and contents of a run's messages; both follow from the message's number.
#[derive(Clone, Debug)]
pub struct MessageGenerator {
    run_id: String,
}

impl MessageGenerator {
    /// The letters of the run with this number.
    pub fn new(run_id: u32) -> Self {
        Self { run_id: format!("{run_id:08x}") }
    }

    /// The device id of a client of this run.
    pub fn device_id(&self, role: &str, number: u32) -> String {
        format!("{role}-{number}-{}", self.run_id)
    }

    /// The `message_id` of a message.
    pub fn message_id(&self, message: MessageNumber) -> String {
        format!("{}-{:x}", self.run_id, message.0)
    }

    /// The message with this id, if it can be one of this run.
    pub fn parse_id(&self, id: &str) -> Option<MessageNumber> {
        let hex = id.strip_prefix(self.run_id.as_str())?.strip_prefix('-')?;
        let number = MessageNumber(u64::from_str_radix(hex, 16).ok()?);
        // Only the one spelling that was sent.
        (self.message_id(number) == id).then_some(number)
    }

    /// The content of a message, Base64.
    pub fn content(&self, message: MessageNumber) -> String {
        let mut rng = SmallRng::seed_from_u64(message.0);
        let lengths = match is_blob(message) {
            true => BLOB_BYTES,
            false => MIN_CONTENT_BYTES..=MAX_CONTENT_BYTES,
        };
        let mut bytes = vec![0; rng.random_range(lengths)];
        rng.fill_bytes(&mut bytes);
        BASE64.encode(bytes)
    }

    /// A message of nobody's whose content is a picture.
    pub fn blob_message(number: u32) -> MessageNumber {
        MessageNumber(u64::from(number) << 32 | u64::from(MESSAGES_PER_BLOB - 1))
    }

    /// The priority of a message: most are normal, some of each other kind.
    pub fn priority(&self, message: MessageNumber) -> u8 {
        match message.0 % 10 {
            0 => 0,
            1 | 2 => 2,
            3 => 3,
            _ => 1,
        }
    }
}

/// Never the first ones of a sender: a cluster that was just formed takes large contents once its nodes have
/// told each other that they know how.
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
