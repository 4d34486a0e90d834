//! Records the spans of sampled messages on the node to which the client is connected.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{AttributeValue, NewMessage, TraceStage};

use crate::{
    messaging::mailbox::fingerprint,
    model::{DeviceId, Message, MessageId},
    process::Process,
    replication::membership::Membership,
    telemetry::traces::ActiveSpan,
};

/// Time after which a device's pseudonym in traces changes (1 day).
const PSEUDONYM_ROTATION_MS: u64 = 24 * 60 * 60 * 1000;

component! {
    /// Traces the sending, delivery and acknowledgment of messages.
    pub(crate) struct MessageTracer {
        process: Arc<Process>,
        membership: Arc<Membership>,
    }
}

impl MessageTracer {
    /// Returns `true` if this node records traces.
    pub(crate) fn is_enabled(&self) -> bool {
        self.process.config.tracer.is_some()
    }

    /// Starts a span for a message to `recipient`, if the message is sampled.
    fn start_message_span(&self, recipient: &DeviceId, id: &MessageId) -> Option<ActiveSpan> {
        let tracer = self.process.config.tracer.as_ref()?;
        let key = &self.membership.topology()?.settings.digest_key;
        tracer.start_span(fingerprint::hash_message_id(recipient, id, key))
    }

    /// Starts the span of a send request. The span is boxed because few messages are sampled.
    pub(crate) fn trace_send(&self, message: &NewMessage) -> Option<Box<ActiveSpan>> {
        let span = self.start_message_span(&message.recipient, &message.message_id)?;
        let span = span
            .with_attribute("sender", self.pseudonym(&message.sender))
            .with_attribute("recipient", self.pseudonym(&message.recipient))
            // Record the content size rounded up to a power of two, which is precise enough for
            // latency analysis.
            .with_attribute(
                "bytes_max",
                AttributeValue::Number(message.content.len().next_power_of_two() as u64),
            );
        Some(Box::new(span))
    }

    /// Returns the device's pseudonym for today's traces.
    fn pseudonym(&self, device: &DeviceId) -> AttributeValue {
        let day = self.process.env.clock.wall_ms() / PSEUDONYM_ROTATION_MS;
        let hash = self.membership.secrets().map(|secrets| {
            let secret = secrets.get(heliograph_cluster_api::SecretName::Pseudonyms);
            fingerprint::pseudonym(device, day, secret.key())
        });
        AttributeValue::Text(hash.map_or_else(String::new, |pseudonym| format!("{pseudonym:016x}")))
    }

    /// Records a delivery span for each sampled message.
    pub(crate) fn trace_delivery<'a>(
        &self,
        recipient: &DeviceId,
        messages: impl IntoIterator<Item = &'a Message>,
    ) {
        for message in messages {
            let Some(span) = self.start_message_span(recipient, &message.message_id) else {
                continue;
            };
            let waited = self.process.env.clock.wall_ms().saturating_sub(message.accepted_ms);
            let waited = Duration::from_millis(waited);
            span.record(TraceStage::Deliver, waited, Duration::ZERO);
        }
    }

    /// Records an acknowledgment span if the message is sampled.
    pub(crate) fn trace_ack(&self, recipient: &DeviceId, id: &MessageId) {
        if let Some(span) = self.start_message_span(recipient, id) {
            span.end(TraceStage::Acknowledge);
        }
    }
}
