//! Dead letters and other problems that need an operator.
//!
//! These types are also the admin API's JSON format, so fields may be added but never renamed.
//!
//! Operators see a dead letter's entity kind, id and error. Entity keys identify users and message
//! bodies are private, so neither is shown.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use strum::Display;
use utoipa::ToSchema;

use super::NodeNumber;
use crate::text::impl_text_conversions;

/// The kind of a problem that needs an operator. Also used as a metric label.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema, Display,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum IssueKind {
    /// An internal message to an entity (a named set of rows) that the entity's handler rejects.
    #[serde(rename = "message-refused")]
    #[strum(serialize = "message-refused")]
    MessageRejected,
    /// An internal message to an entity (a named set of rows) that cannot be processed because of a
    /// bug. The operator should report the bug.
    MessageFaulty,
    /// A node that is low on disk space.
    DiskSpace,
}

impl IssueKind {
    /// All issue kinds.
    pub const ALL: [Self; 3] = [Self::MessageRejected, Self::MessageFaulty, Self::DiskSpace];
}

/// The problems that need an operator, as reported by the reachable nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PendingIssues {
    /// Internal messages between entities that failed repeatedly and were moved to the dead-letter
    /// queue, ordered by shard and message number.
    #[serde(rename = "messages")]
    pub dead_letters: Vec<DeadLetter>,
    /// The number of additional dead letters that are not listed.
    #[serde(rename = "more")]
    pub omitted: u64,
    /// Nodes that are low on disk space.
    #[serde(rename = "disks")]
    #[schema(value_type = Vec<u16>)]
    pub low_disk_nodes: Vec<NodeNumber>,
    /// Shards that did not respond, so their dead letters are unknown.
    #[serde(rename = "unheard")]
    pub unreachable_shards: Vec<u16>,
}

/// An internal message between entities (named sets of rows) that failed repeatedly and was moved
/// to the dead-letter queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeadLetter {
    /// The id that operators use to retry or drop the message.
    #[schema(value_type = String, pattern = "^[0-9]+-[0-9]+$", examples("3-17"))]
    pub id: DeadLetterId,
    /// The kind of the destination entity.
    pub kind: u16,
    /// The category of the failure that moved the message to the dead-letter queue.
    pub reason: IssueKind,
    /// The time at which the message was moved to the dead-letter queue, in milliseconds since the
    /// Unix epoch.
    pub since_ms: u64,
    /// The number of delivery attempts.
    pub attempts: u32,
    /// The error message from the entity's handler.
    #[serde(rename = "why")]
    pub error: String,
}

/// The id of a message in the dead-letter queue, written as `SHARD-NUMBER`, such as `3-17`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct DeadLetterId {
    /// The shard whose dead-letter queue holds the message.
    pub shard: u16,
    /// The number of the dead-lettered message, unique within its shard.
    pub number: u64,
}

/// The text is not a valid dead letter id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid dead letter id: expected SHARD-NUMBER, such as 3-17")]
pub struct ParseDeadLetterIdError;

impl fmt::Display for DeadLetterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}-{}", self.shard, self.number))
    }
}

impl FromStr for DeadLetterId {
    type Err = ParseDeadLetterIdError;

    fn from_str(text: &str) -> Result<Self, ParseDeadLetterIdError> {
        let (shard, number) = text.split_once('-').ok_or(ParseDeadLetterIdError)?;
        let parsed = shard.parse().ok().zip(number.parse().ok());
        let id =
            parsed.map(|(shard, number)| Self { shard, number }).ok_or(ParseDeadLetterIdError)?;
        // Reject non-canonical forms such as "+3-017".
        if id.to_string() == text { Ok(id) } else { Err(ParseDeadLetterIdError) }
    }
}

impl_text_conversions!(DeadLetterId);

/// The action that an operator chooses for a message in the dead-letter queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeadLetterAction {
    /// Delivers the message again.
    #[serde(rename = "repeat")]
    Retry,
    /// Deletes the message without delivering it.
    Drop,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_letter_id_parses_only_canonical_form() {
        let id = DeadLetterId { shard: 3, number: 17 };
        assert_eq!((id.to_string(), "3-17".parse()), ("3-17".into(), Ok(id)));
        for invalid in ["", "3", "3-", "-17", "+3-17", "3-017", "3-17-1", "70000-1", "3--1"] {
            assert_eq!(invalid.parse::<DeadLetterId>(), Err(ParseDeadLetterIdError), "{invalid}");
        }
    }
}
