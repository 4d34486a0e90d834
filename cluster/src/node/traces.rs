//! Follows some messages from their sender's request to their recipient (`docs/adr/0018-traces.md`).
//!
//! Which ones, and what their traces are called, follows from a message's fingerprint: every node that has to do
//! with a message comes to the same, whenever that is, and nothing travels with it.

use std::{fmt, sync::Arc, time::Duration};

use heliograph_cluster_api::{
    Accepted, AttributeValue, NewMessage, RelayError, Span, TraceSink, TraceStage,
};
use tokio::time::Instant;

use crate::{
    model::{DeviceId, Message, MessageId},
    node::context::Context,
    relay::fingerprint,
};

/// How long somebody has the same pseudonym: a day.
const PSEUDONYM_ROTATION_MS: u64 = 24 * 60 * 60 * 1000;

/// Follows a share of all messages.
#[derive(Clone)]
pub struct Tracer {
    sink: Arc<dyn TraceSink>,
    /// Those with a lower half of their fingerprint up to here are followed.
    sample_threshold: u64,
}

impl fmt::Debug for Tracer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tracer")
    }
}

impl Tracer {
    /// Follows a `share` of all messages (0 to 1). Nodes with another share follow some that others do not.
    pub fn new(sample_ratio: f64, sink: Arc<dyn TraceSink>) -> Self {
        // Saturates: 1 is all of them.
        Self { sink, sample_threshold: (sample_ratio * u64::MAX as f64) as u64 }
    }

    /// Begins a part of a message's way; `None` for one that is not followed.
    pub(crate) fn start_span(&self, fingerprint: u128) -> Option<ActiveSpan> {
        if fingerprint as u64 > self.sample_threshold {
            return None;
        }
        // Fingerprints are in the rows. Who sees traces alone cannot tell which is whose.
        let digest = blake3::derive_key("heliograph 2026-12-21 trace", &fingerprint.to_le_bytes());
        let mut trace_id = [0; 16];
        trace_id.copy_from_slice(&digest[..16]);
        let (trace_id, sink) = (u128::from_le_bytes(trace_id), Arc::clone(&self.sink));
        Some(ActiveSpan { sink, trace_id, started_at: Instant::now(), attributes: Vec::new() })
    }
}

/// A part of the way of a message, that has begun.
pub(crate) struct ActiveSpan {
    sink: Arc<dyn TraceSink>,
    trace_id: u128,
    started_at: Instant,
    attributes: Vec<(&'static str, AttributeValue)>,
}

impl ActiveSpan {
    /// Notes something.
    pub(crate) fn with_attribute(mut self, name: &'static str, value: AttributeValue) -> Self {
        self.attributes.push((name, value));
        self
    }

    /// It has ended.
    pub(crate) fn end(self, stage: TraceStage) {
        let duration = self.started_at.elapsed();
        self.record(stage, duration, Duration::ZERO);
    }

    /// It has ended with this.
    pub(crate) fn end_with_result<T>(
        self,
        stage: TraceStage,
        result: &Result<T, impl fmt::Display>,
    ) {
        match result {
            Ok(_) => self.end(stage),
            Err(error) => {
                self.with_attribute("error", AttributeValue::Text(error.to_string())).end(stage)
            }
        }
    }

    /// Whoever sent the message gets this answer.
    pub(crate) fn end_send(self, result: &Result<Accepted, RelayError>) {
        let is_duplicate = result.as_ref().is_ok_and(|accepted| accepted.duplicate);
        self.end_with_result(
            if is_duplicate { TraceStage::Duplicate } else { TraceStage::Accept },
            result,
        );
    }

    /// It ended a while `ago`, and took so long.
    pub(crate) fn record(self, stage: TraceStage, duration: Duration, ended_ago: Duration) {
        self.sink.record(Span {
            trace_id: self.trace_id,
            stage,
            duration,
            ended_ago,
            attributes: self.attributes,
        });
    }
}

impl Context {
    /// Begins a part of the way of a message to `recipient`.
    fn start_message_span(&self, recipient: &DeviceId, id: &MessageId) -> Option<ActiveSpan> {
        let tracer = self.config.tracer.as_ref()?;
        let key = &self.topology()?.settings.secret_key;
        tracer.start_span(fingerprint::hash_message_id(recipient, id, key))
    }

    /// Begins the way of a message. Boxed: few are followed.
    pub(crate) fn trace_send(&self, message: &NewMessage) -> Option<Box<ActiveSpan>> {
        let span = self.start_message_span(&message.recipient, &message.message_id)?;
        let span = span
            .with_attribute("sender", self.pseudonym(&message.sender))
            .with_attribute("recipient", self.pseudonym(&message.recipient))
            // A rounded size tells enough of where time goes.
            .with_attribute(
                "bytes_max",
                AttributeValue::Number(message.content.len().next_power_of_two() as u64),
            );
        Some(Box::new(span))
    }

    /// What a device is called in the traces of today.
    fn pseudonym(&self, device: &DeviceId) -> AttributeValue {
        let day = self.env.clock.wall_ms() / PSEUDONYM_ROTATION_MS;
        let hash = self
            .topology()
            .map(|topology| fingerprint::pseudonym(device, day, &topology.settings.secret_key));
        AttributeValue::Text(hash.map_or_else(String::new, |pseudonym| format!("{pseudonym:016x}")))
    }

    /// Messages are handed to their recipient.
    pub(crate) fn trace_delivery<'a>(
        &self,
        recipient: &DeviceId,
        messages: impl IntoIterator<Item = &'a Message>,
    ) {
        for message in messages {
            let Some(span) = self.start_message_span(recipient, &message.message_id) else {
                continue;
            };
            let waited = self.env.clock.wall_ms().saturating_sub(message.accepted_ms);
            let waited = Duration::from_millis(waited);
            span.record(TraceStage::Deliver, waited, Duration::ZERO);
        }
    }

    /// Its recipient has acknowledged a message.
    pub(crate) fn trace_ack(&self, recipient: &DeviceId, id: &MessageId) {
        if let Some(span) = self.start_message_span(recipient, id) {
            span.end(TraceStage::Acknowledge);
        }
    }
}
