//! Traces sampled messages from the send request to delivery (`docs/design/operations.md#traces`).
//!
//! The sampling decision and the trace id are derived from the message's fingerprint. Every node
//! computes the same values, so no trace context travels with the message.

use std::{fmt, sync::Arc, time::Duration};

use heliograph_cluster_api::{Accepted, AttributeValue, RelayError, Span, TraceSink, TraceStage};
use tokio::time::Instant;

/// Records traces for a sample of all messages.
#[derive(Clone, derive_more::Debug)]
#[debug("Tracer")]
pub struct Tracer {
    sink: Arc<dyn TraceSink>,
    /// A message is sampled if the low 64 bits of its fingerprint do not exceed this value.
    sample_threshold: u64,
}

impl Tracer {
    /// Creates a tracer that samples the fraction `sample_ratio` (0 to 1) of all messages. Nodes
    /// with different ratios produce some incomplete traces.
    pub fn new(sample_ratio: f64, sink: Arc<dyn TraceSink>) -> Self {
        // A cast from `f64` to `u64` saturates. A `sample_ratio` of 1 therefore gives the threshold
        // `u64::MAX`, which samples every message.
        Self { sink, sample_threshold: (sample_ratio * u64::MAX as f64) as u64 }
    }

    /// Starts a span for a message, or returns `None` if the message is not sampled.
    pub(crate) fn start_span(&self, fingerprint: u128) -> Option<ActiveSpan> {
        if fingerprint as u64 > self.sample_threshold {
            return None;
        }
        // Hash the fingerprint, so that a trace id does not reveal which stored message it belongs
        // to.
        let digest = blake3::derive_key("heliograph 2026-12-21 trace", &fingerprint.to_le_bytes());
        let mut trace_id = [0; 16];
        trace_id.copy_from_slice(&digest[..16]);
        let (trace_id, sink) = (u128::from_le_bytes(trace_id), Arc::clone(&self.sink));
        Some(ActiveSpan { sink, trace_id, started_at: Instant::now(), attributes: Vec::new() })
    }
}

/// A trace span that has started but not yet ended.
pub(crate) struct ActiveSpan {
    sink: Arc<dyn TraceSink>,
    trace_id: u128,
    started_at: Instant,
    attributes: Vec<(&'static str, AttributeValue)>,
}

impl ActiveSpan {
    /// Adds an attribute to the span.
    pub(crate) fn with_attribute(mut self, name: &'static str, value: AttributeValue) -> Self {
        self.attributes.push((name, value));
        self
    }

    /// Ends the trace span and records it as the given `stage` of the message's path.
    pub(crate) fn end(self, stage: TraceStage) {
        let duration = self.started_at.elapsed();
        self.record(stage, duration, Duration::ZERO);
    }

    /// Ends the span, adding an `error` attribute if `result` is an error.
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

    /// Ends the span of a send request with the result that the sender receives.
    pub(crate) fn end_send(self, result: &Result<Accepted, RelayError>) {
        let is_duplicate = result.as_ref().is_ok_and(|accepted| accepted.duplicate);
        self.end_with_result(
            if is_duplicate { TraceStage::Duplicate } else { TraceStage::Accept },
            result,
        );
    }

    /// Records the span with an explicit duration and end time.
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
