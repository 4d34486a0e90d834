//! What a cluster tells of single messages on their way, for whoever looks for where their time goes
//! (`docs/adr/0018-traces.md`).

use std::time::Duration;

/// A part of a message's way that a node has seen the end of.
#[derive(Clone, Debug, PartialEq)]
pub struct Span {
    /// Which message: the same on every node, and told by nothing that is known outside.
    pub trace_id: u128,
    /// Which part.
    pub stage: TraceStage,
    /// How long it took.
    pub duration: Duration,
    /// How long ago it ended.
    pub ended_ago: Duration,
    /// What else is known of it, by name.
    pub attributes: Vec<(&'static str, AttributeValue)>,
}

/// A part of a message's way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum TraceStage {
    /// From its sender's request to the answer, on the node that was asked.
    Accept,
    /// The same where the message had been accepted before.
    Duplicate,
    /// On the leader of its recipient's shard, until a majority had it on disk and it was in the mailbox.
    Store,
    /// On each replica, until it was on disk.
    Disk,
    /// How long it waited, until it was handed to a connection or a request of its recipient.
    Deliver,
    /// Its recipient has it.
    Acknowledge,
}

impl TraceStage {
    /// Its name in traces.
    pub fn name(self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::Duplicate => "repeat",
            Self::Store => "store",
            Self::Disk => "disk",
            Self::Deliver => "deliver",
            Self::Acknowledge => "acknowledge",
        }
    }
}

/// Something that is known of a [`Span`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttributeValue {
    /// A number.
    Number(u64),
    /// A word of ours, or a pseudonym.
    Text(String),
}

/// Takes what is told. It must not block: senders wait for it.
pub trait TraceSink: Send + Sync + 'static {
    /// Takes a span.
    fn record(&self, span: Span);
}
