//! Trace spans for finding out where individual messages spend their time.
//!
//! See `docs/design/operations.md#traces`.

use std::time::Duration;

/// A completed stage in the processing of a message.
#[derive(Clone, Debug, PartialEq)]
pub struct Span {
    /// The message's trace id. All nodes derive the same id, but it cannot be derived from public
    /// data.
    pub trace_id: u128,
    /// The stage that this span measures.
    pub stage: TraceStage,
    /// The duration of the message processing stage that this span measures.
    pub duration: Duration,
    /// How long ago this stage of the message's processing ended.
    pub ended_ago: Duration,
    /// Additional attributes of the trace span, as name-value pairs.
    pub attributes: Vec<(&'static str, AttributeValue)>,
}

/// A stage in the processing of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[non_exhaustive]
#[strum(serialize_all = "kebab-case")]
pub enum TraceStage {
    /// The time between receiving the sender's request and responding to it. Measured on the node
    /// that received the request.
    Accept,
    /// The time to respond to a repeated send request, whose message was already accepted earlier.
    #[strum(serialize = "repeat")]
    Duplicate,
    /// The time until the message is committed and added to the mailbox. Measured on the leader of
    /// the recipient's shard.
    Store,
    /// The time that it takes to write the message to disk. Each replica measures this time
    /// separately.
    Disk,
    /// The time that the message waited in the mailbox before it was passed to the recipient, over
    /// a connection or in response to a request.
    Deliver,
    /// The recipient acknowledged the message.
    Acknowledge,
}

impl TraceStage {
    /// Returns the span name that exported traces use.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The value of a [`Span`] attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttributeValue {
    /// An integer value.
    Number(u64),
    /// A text value: either a fixed label or a pseudonym that hides a device's id.
    Text(String),
}

/// A receiver of trace spans. Implementations must not block, because they run on the send path.
pub trait TraceSink: Send + Sync + 'static {
    /// Records a span.
    fn record(&self, span: Span);
}
