//! Generates the ids of devices, and the ids, content and priorities of messages.

use std::{borrow::Cow, ops::RangeInclusive};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::SmallRng};

use crate::{history::MessageNumber, wire::DeliveredMessage};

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

/// The priority `normal`.
const NORMAL_PRIORITY: u8 = 1;

/// The content and priorities of a run's messages.
#[derive(Clone, Debug)]
pub(crate) enum Content {
    /// Each message has its own content of at most `max_bytes`, and all priorities occur.
    Varied { max_bytes: usize },
    /// Each message has its own content of this size, and the normal priority.
    Unique { bytes: usize },
    /// All messages have this Base64 content and the normal priority, which saves CPU time.
    Fixed(String),
}

impl Content {
    /// Returns fixed content of the given size.
    pub(crate) fn random(bytes: usize) -> Self {
        Self::Fixed(random_content(bytes))
    }
}

/// Returns `bytes` random bytes as Base64.
pub(crate) fn random_content(bytes: usize) -> String {
    let mut buffer = vec![0; bytes];
    rand::rng().fill_bytes(&mut buffer);
    BASE64.encode(buffer)
}

/// Derives each device's id, and each message's id and content, from its number. A run therefore
/// needs no table of them.
#[derive(Clone, Debug)]
pub(crate) struct MessageGenerator {
    run_id: String,
    device_prefix: String,
    content: Content,
    /// The generators of the earlier runs that used the same devices.
    earlier: Vec<Self>,
}

impl MessageGenerator {
    /// Creates the generator for the run with the given id.
    pub(crate) fn new(run_id: u32, content: Content) -> Self {
        let device_prefix = Self::prefix_of(run_id);
        Self { run_id: format!("{run_id:08x}"), device_prefix, content, earlier: Vec::new() }
    }

    /// Returns the generator for a further run with the same devices.
    pub(crate) fn next_run(mut self, run_id: u32, content: Content) -> Self {
        let (device_prefix, mut earlier) =
            (self.device_prefix.clone(), std::mem::take(&mut self.earlier));
        earlier.push(self);
        Self { device_prefix, earlier, ..Self::new(run_id, content) }
    }

    /// Returns the part that the device ids of the run `run_id` have in common.
    pub(crate) fn prefix_of(run_id: u32) -> String {
        format!("chaos-{run_id:08x}")
    }

    pub(crate) fn device_prefix(&self) -> &str {
        &self.device_prefix
    }

    /// Returns the id of one of this run's devices.
    pub(crate) fn device_id(&self, number: u32) -> String {
        format!("{}-{number}", self.device_prefix)
    }

    /// Returns the number of the message that a device sends after `count` others.
    pub(crate) fn message_number(sender: u32, count: u32) -> MessageNumber {
        MessageNumber(u64::from(sender) << 32 | u64::from(count))
    }

    /// Returns the number of the device that sent a message.
    pub(crate) fn sender_of(message: MessageNumber) -> u32 {
        (message.0 >> 32) as u32
    }

    /// Returns the `message_id` of a message.
    pub(crate) fn message_id(&self, message: MessageNumber) -> String {
        format!("{}-{:x}", self.run_id, message.0)
    }

    /// Returns the message number in `id`, or `None` if the id is not from this run.
    pub(crate) fn parse_id(&self, id: &str) -> Option<MessageNumber> {
        let hex = id.strip_prefix(self.run_id.as_str())?.strip_prefix('-')?;
        let number = MessageNumber(u64::from_str_radix(hex, 16).ok()?);
        // Accept the id only if it is exactly the string that this generator creates. For example,
        // reject a number with leading zeros.
        (self.message_id(number) == id).then_some(number)
    }

    /// Returns the Base64-encoded content of a message.
    pub(crate) fn content(&self, message: MessageNumber) -> Cow<'_, str> {
        let mut rng = SmallRng::seed_from_u64(message.0);
        let length = match &self.content {
            Content::Fixed(content) => return content.into(),
            Content::Unique { bytes } => *bytes,
            Content::Varied { max_bytes } => {
                let lengths = match is_blob(message) {
                    true => BLOB_BYTES,
                    false => MIN_CONTENT_BYTES..=MAX_CONTENT_BYTES,
                };
                rng.random_range(lengths).min(*max_bytes)
            }
        };
        let mut bytes = vec![0; length];
        rng.fill_bytes(&mut bytes);
        BASE64.encode(bytes).into()
    }

    /// Returns `true` if `received` has the sender and the content of `message`.
    pub(crate) fn is_intact(&self, message: MessageNumber, received: &DeliveredMessage) -> bool {
        received.sender_id == self.device_id(Self::sender_of(message))
            && received.content == self.content(message)
    }

    /// Returns `true` if `received` is an unchanged message of an earlier run.
    pub(crate) fn is_inherited(&self, received: &DeliveredMessage) -> bool {
        self.earlier.iter().any(|run| {
            run.parse_id(&received.message_id).is_some_and(|number| run.is_intact(number, received))
        })
    }

    /// Returns the priority of a message. Most are normal.
    pub(crate) fn priority(&self, message: MessageNumber) -> u8 {
        if !matches!(self.content, Content::Varied { .. }) {
            return NORMAL_PRIORITY;
        }
        match message.0 % 10 {
            0 => 0,
            1 | 2 => 2,
            3 => 3,
            _ => NORMAL_PRIORITY,
        }
    }
}

/// Returns `true` if this test message is large enough to be stored outside the Raft log, as a
/// blob.
///
/// A sender's first messages are never blobs. The reason is that a new cluster rejects blobs until
/// all nodes have announced support for them. The senders take turns, so that they do not all send
/// a blob at the same time.
fn is_blob(message: MessageNumber) -> bool {
    let (sender, count) = (MessageGenerator::sender_of(message), message.0 as u32);
    count >= MESSAGES_PER_BLOB && count % MESSAGES_PER_BLOB == sender % MESSAGES_PER_BLOB
}

#[cfg(test)]
mod tests {
    use super::*;

    const VARIED: Content = Content::Varied { max_bytes: usize::MAX };

    #[test]
    fn own_ids_round_trip_and_foreign_ids_are_rejected() {
        let generator = MessageGenerator::new(0x12ab, VARIED);
        let message = MessageNumber(0x1_0000_0007);
        assert_eq!(generator.parse_id(&generator.message_id(message)), Some(message));
        assert_eq!(generator.parse_id(&MessageGenerator::new(7, VARIED).message_id(message)), None);
        for foreign in ["", "000012ab", "000012ab-", "000012ab-07", "000012ab-x", "000012ab-+7"] {
            assert_eq!(generator.parse_id(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn content_is_deterministic_and_differs_between_messages() {
        let generator = MessageGenerator::new(1, VARIED);
        let [a, b] = [1, 2].map(|n| generator.content(MessageNumber(n)));
        assert_eq!(a, generator.content(MessageNumber(1)));
        assert_ne!(a, b);
        let large = (0..100).filter(|n| generator.content(MessageNumber(*n)).len() > 80 * 1024);
        assert_eq!(large.collect::<Vec<_>>(), [40, 80]);
    }

    #[test]
    fn only_unchanged_message_of_earlier_run_is_inherited() {
        let message = |run: &MessageGenerator| DeliveredMessage {
            message_id: run.message_id(MessageNumber(7)),
            sender_id: run.device_id(0),
            content: run.content(MessageNumber(7)).into_owned(),
            priority: NORMAL_PRIORITY.into(),
            seq: 1,
        };
        let first = MessageGenerator::new(1, Content::Unique { bytes: 8 });
        let second = first.clone().next_run(2, Content::Unique { bytes: 16 });
        let third = second.clone().next_run(3, VARIED);
        assert_eq!(third.device_id(5), first.device_id(5));
        assert!(third.is_inherited(&message(&first)) && third.is_inherited(&message(&second)));
        let content = first.content(MessageNumber(8)).into_owned();
        let changed = DeliveredMessage { content, ..message(&first) };
        for other in [changed, message(&third), message(&MessageGenerator::new(4, VARIED))] {
            assert!(!third.is_inherited(&other), "{other:?}");
        }
    }

    #[test]
    fn generator_uses_all_priorities() {
        let generator = MessageGenerator::new(1, VARIED);
        let seen: std::collections::BTreeSet<_> =
            (0..10).map(|n| generator.priority(MessageNumber(n))).collect();
        assert_eq!(seen.len(), 4);
    }
}
