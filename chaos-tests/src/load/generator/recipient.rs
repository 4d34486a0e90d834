//! Recipients that read and acknowledge messages automatically, over WebSocket or REST.

use std::{fmt::Write as _, ops::ControlFlow, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail};
use futures_util::FutureExt as _;

use super::counters::{Counters, FrameSummary, parse_summary};
use crate::wire::{RestClient, WsClient};

/// The maximum number of messages acknowledged in one frame.
const MAX_ACK_BATCH: usize = 64;
/// The number of messages that a recipient asks for in each REST poll. It is the maximum that the
/// API allows.
const MAX_POLL_MESSAGES: usize = 1_000;
/// The long-poll wait time, in seconds.
const POLL_WAIT_SECONDS: u64 = 30;
/// The timeout of one request. It exceeds the long-poll wait time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Receives messages over a WebSocket until the connection fails.
pub(crate) async fn run_ws(mut socket: WsClient, counters: Arc<Counters>) -> Result<()> {
    let mut expected_seq = 1;
    let record = |id: &str, seq| {
        expected_seq = counters.record_delivered(id, seq, expected_seq);
        ControlFlow::Continue(())
    };
    receive_ws(&mut socket, record).await
}

/// Passes the id and sequence number of each received message to `on_message`, until that function
/// breaks. Acknowledges the messages when no more are available or when a batch is full.
pub(crate) async fn receive_ws(
    socket: &mut WsClient,
    mut on_message: impl FnMut(&str, u64) -> ControlFlow<()>,
) -> Result<()> {
    let mut acks = AckBatch::for_ws();
    loop {
        let is_full = acks.count == MAX_ACK_BATCH;
        let ready = if is_full { None } else { socket.next_text().now_or_never() };
        let text = match ready {
            Some(text) => text?,
            None if acks.count == 0 => socket.next_text().await?,
            None => {
                socket.send_text(acks.take()).await?;
                continue;
            }
        };
        let frame = parse_summary(&text)?;
        let ("message", Some(id)) = (&*frame.kind, frame.message_id) else {
            bail!("a recipient received an unexpected frame: {text}");
        };
        acks.add(&id);
        if on_message(&id, frame.seq).is_break() {
            return Ok(socket.send_text(acks.take()).await?);
        }
    }
}

/// Long-polls for messages over REST until a request fails.
pub(crate) async fn run_rest(
    mut rest: RestClient,
    device: String,
    counters: Arc<Counters>,
) -> Result<()> {
    let path = format!(
        "/api/v1/messages/receive/{device}?limit={MAX_POLL_MESSAGES}&wait={POLL_WAIT_SECONDS}"
    );
    let mut expected_seq = 1;
    loop {
        let record =
            |id: &str, seq| expected_seq = counters.record_delivered(id, seq, expected_seq);
        receive_rest(&mut rest, &path, record).await.context("a recipient's request failed")?;
    }
}

/// Polls `path` once, passes the id and sequence number of each message to `on_message`, and
/// acknowledges all of the messages in one request. Returns the number of messages.
pub(crate) async fn receive_rest(
    rest: &mut RestClient,
    path: &str,
    mut on_message: impl FnMut(&str, u64),
) -> Result<usize> {
    let response = rest.get_raw(path, REQUEST_TIMEOUT).await?.success()?;
    let messages: Vec<FrameSummary<'_>> = serde_json::from_slice(&response.bytes)?;
    let mut acks = AckBatch::for_rest();
    for message in &messages {
        let id = message.message_id.as_deref().context("a received message has no id")?;
        on_message(id, message.seq);
        acks.add(id);
    }
    if !messages.is_empty() {
        rest.post_raw("/api/v1/messages/acknowledge", acks.take(), REQUEST_TIMEOUT)
            .await?
            .success()?;
    }
    Ok(messages.len())
}

/// Builds the JSON of an acknowledgement incrementally. The run's message ids need no escaping.
struct AckBatch {
    prefix: &'static str,
    text: String,
    count: usize,
}

impl AckBatch {
    /// Creates an empty batch in the format of a WebSocket `ack` frame.
    fn for_ws() -> Self {
        Self::new(r#"{"type":"ack","message_ids":["#)
    }

    /// Creates an empty batch in the format of a REST request body.
    fn for_rest() -> Self {
        Self::new(r#"{"message_ids":["#)
    }

    fn new(prefix: &'static str) -> Self {
        Self { prefix, text: prefix.to_owned(), count: 0 }
    }

    fn add(&mut self, id: &str) {
        let comma = if self.count == 0 { "" } else { "," };
        // Writing to a string cannot fail.
        let _ = write!(self.text, "{comma}\"{id}\"");
        self.count += 1;
    }

    /// Returns the JSON of the acknowledgement for all message ids added so far, and starts a new,
    /// empty batch.
    fn take(&mut self) -> String {
        self.count = 0;
        let mut text = std::mem::replace(&mut self.text, self.prefix.to_owned());
        text.push_str("]}");
        text
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn ack_batch_encodes_valid_json() {
        let mut acks = AckBatch::for_ws();
        for ids in [vec!["a"], vec!["b", "c"]] {
            for id in &ids {
                acks.add(id);
            }
            let text: Value = serde_json::from_str(&acks.take()).unwrap();
            assert_eq!(text, json!({"type": "ack", "message_ids": ids}));
        }
    }
}
