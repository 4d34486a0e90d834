//! What waits for a person: plain data, the same in JSON as here. Fields are added, never renamed.
//!
//! Of a message between entities an operator sees its kind and its number, and why it was not taken. Keys
//! of entities are identities, and what messages say is theirs: neither is needed to decide.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use super::NodeNumber;

/// What there is: a closed set, by which `heliograph_cluster_stuck` counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IssueKind {
    /// A message between entities that the rules of its kind refuse.
    #[serde(rename = "message-refused")]
    MessageRejected,
    /// A message between entities that cannot be taken for a defect: report it.
    MessageFaulty,
    /// A node that is short of disk space.
    DiskSpace,
}

impl IssueKind {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::MessageRejected, Self::MessageFaulty, Self::DiskSpace];

    /// Its name, as in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::MessageRejected => "message-refused",
            Self::MessageFaulty => "message-faulty",
            Self::DiskSpace => "disk-space",
        }
    }
}

impl fmt::Display for IssueKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// All that waits for a person, as far as nodes answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingIssues {
    /// Messages between entities that failed again and again and were set aside, by shard and number.
    #[serde(rename = "messages")]
    pub dead_letters: Vec<DeadLetter>,
    /// How many more there are.
    #[serde(rename = "more")]
    pub omitted: u64,
    /// Nodes that are short of disk space.
    #[serde(rename = "disks")]
    pub low_disk_nodes: Vec<NodeNumber>,
    /// Shards for which nobody answered: what waits there is not known.
    #[serde(rename = "unheard")]
    pub unreachable_shards: Vec<u16>,
}

/// A message between entities that was set aside.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetter {
    /// What an operator calls it.
    pub id: DeadLetterId,
    /// The kind of entity that it is for.
    pub kind: u16,
    /// Which trouble it is.
    pub reason: IssueKind,
    /// Since when, milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// How often it was tried.
    pub attempts: u32,
    /// Why it was not taken, in the words of its kind.
    #[serde(rename = "why")]
    pub error: String,
}

/// Names a message between entities for operators: "SHARD-NUMBER".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct DeadLetterId {
    /// The shard it waits in.
    pub shard: u16,
    /// Its number there.
    pub number: u64,
}

/// A text that names no message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a message is named by its shard and number, such as 3-17")]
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
        // "+3-017" is none.
        if id.to_string() == text { Ok(id) } else { Err(ParseDeadLetterIdError) }
    }
}

impl From<DeadLetterId> for String {
    fn from(id: DeadLetterId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for DeadLetterId {
    type Error = ParseDeadLetterIdError;

    fn try_from(text: String) -> Result<Self, ParseDeadLetterIdError> {
        text.parse()
    }
}

/// What becomes of a message that was set aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeadLetterAction {
    /// It is tried again.
    #[serde(rename = "repeat")]
    Retry,
    /// It is forgotten: nobody will ever take it.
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
