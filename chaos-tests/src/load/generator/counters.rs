//! The shared counters of a load run, and message ids that encode their send time.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use serde::Deserialize;
use tokio::time::Instant;

use super::traffic::TrafficConfig;
use crate::load::histogram::LatencyHistogram;

/// The fields of a WebSocket frame or REST response that the load generator reads. All other fields
/// are ignored.
#[derive(Debug, Deserialize)]
pub(crate) struct FrameSummary<'a> {
    #[serde(borrow, rename = "type")]
    pub(crate) kind: Cow<'a, str>,
    #[serde(borrow, default)]
    pub(crate) message_id: Option<Cow<'a, str>>,
    /// The error code, if the frame is an error.
    #[serde(borrow, default)]
    pub(crate) code: Option<Cow<'a, str>>,
    #[serde(default)]
    pub(crate) seq: u64,
}

/// Parses the relevant fields of a JSON frame.
pub(crate) fn parse_summary(text: &str) -> Result<FrameSummary<'_>> {
    serde_json::from_str(text).context("cannot parse a frame from the relay")
}

/// Builds a `message` frame. It also works as a REST body, because unknown fields are ignored. Ids
/// and Base64 need no JSON escaping.
pub(crate) fn message_frame(mailbox: &str, id: &str, content: &str) -> String {
    format!(
        r#"{{"type":"message","recipient_id":"{mailbox}","message_id":"{id}","content":"{content}"}}"#
    )
}

/// Builds a message id that contains the message's scheduled send time. Any client that sees the id
/// can therefore compute the latency.
pub(crate) fn message_id(run_id: u32, sent_at: Duration, number: u64) -> String {
    format!("{run_id:08x}-{:x}-{number:x}", sent_at.as_micros())
}

/// Returns the send time encoded in a message id, or `None` if the id is not from this run.
pub(crate) fn parse_send_time(run_id: u32, id: &str) -> Option<Duration> {
    let mut parts = id.split('-');
    let (id_prefix, micros) = (parts.next()?, parts.next()?);
    let id_prefix = u32::from_str_radix(id_prefix, 16).ok()? == run_id;
    id_prefix.then_some(Duration::from_micros(u64::from_str_radix(micros, 16).ok()?))
}

/// The counters and histograms shared by all clients of a run.
#[derive(Debug)]
pub(crate) struct Counters {
    /// A random id that identifies this run's messages.
    pub(crate) run_id: u32,
    /// The start of the run, from which all times are measured.
    pub(crate) started: Instant,
    /// The time at which the warm-up ends and the measurement starts. Messages sent before this
    /// time are excluded from the results.
    pub(crate) measure_from: Duration,
    /// The end of the measurement. Later events are not measured.
    pub(crate) measure_until: Duration,
    pub(crate) accepted: AtomicU64,
    pub(crate) accepted_measured: AtomicU64,
    pub(crate) delivered: AtomicU64,
    pub(crate) delivered_measured: AtomicU64,
    rejected: Mutex<BTreeMap<String, u64>>,
    pub(crate) out_of_order: AtomicU64,
    pub(crate) accept_latency: LatencyHistogram,
    pub(crate) deliver_latency: LatencyHistogram,
}

impl Counters {
    pub(crate) fn new(traffic: &TrafficConfig) -> Arc<Self> {
        Arc::new(Self {
            run_id: rand::random(),
            started: Instant::now(),
            measure_from: traffic.warm_up,
            measure_until: traffic.warm_up + traffic.duration,
            accepted: AtomicU64::new(0),
            accepted_measured: AtomicU64::new(0),
            delivered: AtomicU64::new(0),
            delivered_measured: AtomicU64::new(0),
            rejected: Mutex::default(),
            out_of_order: AtomicU64::new(0),
            accept_latency: LatencyHistogram::default(),
            deliver_latency: LatencyHistogram::default(),
        })
    }

    /// Returns `true` if the run has ended and senders should stop.
    pub(crate) fn is_finished(&self) -> bool {
        self.started.elapsed() >= self.measure_until
    }

    /// Records that a message has just been accepted.
    pub(crate) fn record_accepted(&self, id: &str) {
        self.accepted.fetch_add(1, Ordering::Relaxed);
        if let Some(latency) = self.measured_latency(id) {
            self.accepted_measured.fetch_add(1, Ordering::Relaxed);
            self.accept_latency.record(latency);
        }
    }

    /// Records the delivery of the message with sequence number `seq`, and returns the next
    /// expected sequence number.
    ///
    /// Sequence numbers are counted per mailbox and priority. All benchmark messages have the same
    /// priority, so the numbers in a mailbox must be consecutive.
    pub(crate) fn record_delivered(&self, id: &str, seq: u64, expected_seq: u64) -> u64 {
        self.delivered.fetch_add(1, Ordering::Relaxed);
        if seq != expected_seq {
            self.out_of_order.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(latency) = self.measured_latency(id) {
            self.delivered_measured.fetch_add(1, Ordering::Relaxed);
            self.deliver_latency.record(latency);
        }
        seq + 1
    }

    /// Counts a rejection with the given error code.
    pub(crate) fn record_rejected(&self, code: &str) {
        let mut rejected = self.rejected.lock().unwrap_or_else(PoisonError::into_inner);
        match rejected.get_mut(code) {
            Some(count) => *count += 1,
            None => drop(rejected.insert(code.to_owned(), 1)),
        }
    }

    /// Returns the number of rejections by error code.
    pub(crate) fn rejections(&self) -> BTreeMap<String, u64> {
        self.rejected.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns a one-line summary of the run's progress.
    pub(crate) fn progress_line(&self) -> String {
        let seconds = self.started.elapsed().as_secs();
        let total_seconds = self.measure_until.as_secs();
        let [accepted, delivered] =
            [&self.accepted, &self.delivered].map(|count| count.load(Ordering::Relaxed));
        let rejected: u64 = self.rejections().into_values().sum();
        format!(
            "{seconds} of {total_seconds} s: {accepted} accepted, {delivered} delivered, \
             {rejected} rejected"
        )
    }

    /// Returns the time since the message with this id was sent. Returns `None` if the message was
    /// sent during the warm-up, or if the measurement has ended.
    fn measured_latency(&self, id: &str) -> Option<Duration> {
        let now = self.started.elapsed();
        let sent_at = parse_send_time(self.run_id, id)?;
        let is_measured = sent_at >= self.measure_from && now < self.measure_until;
        is_measured.then(|| now.saturating_sub(sent_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::generator::traffic::ClientTransport;

    #[test]
    fn message_id_encodes_run_and_send_time() {
        let id = message_id(7, Duration::from_micros(123_456), 9);
        assert_eq!(parse_send_time(7, &id), Some(Duration::from_micros(123_456)));
        assert_eq!(parse_send_time(8, &id), None);
        for foreign in ["", "x", "00000007", "00000007-zz"] {
            assert_eq!(parse_send_time(7, foreign), None, "{foreign}");
        }
    }

    #[test]
    fn frame_summary_parses_type_id_seq_and_code() {
        let frame = parse_summary(r#"{"type":"message","message_id":"a\u002db","seq":4}"#).unwrap();
        assert_eq!(
            (&*frame.kind, frame.message_id.as_deref(), frame.seq),
            ("message", Some("a-b"), 4)
        );
        let error =
            parse_summary(r#"{"type":"error","code":"mailbox_full","retry_after":1}"#).unwrap();
        assert_eq!(error.code.as_deref(), Some("mailbox_full"));
        assert!(parse_summary("[]").is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn counters_track_out_of_order_deliveries_and_rejections_by_code() {
        let second = Duration::from_secs(1);
        let traffic = TrafficConfig {
            transport: ClientTransport::Ws,
            mailboxes: 1,
            content_bytes: 1,
            warm_up: Duration::ZERO,
            duration: second,
        };
        let counters = Counters::new(&traffic);
        let mut expected_seq = 1;
        for seq in [1, 2, 2, 4] {
            expected_seq = counters.record_delivered("x", seq, expected_seq);
        }
        assert_eq!((expected_seq, counters.out_of_order.load(Ordering::Relaxed)), (5, 2));
        for code in ["mailbox_full", "overloaded", "mailbox_full"] {
            counters.record_rejected(code);
        }
        assert_eq!(counters.rejections()["mailbox_full"], 2);
        let progress = "0 of 1 s: 0 accepted, 4 delivered, 3 rejected";
        assert_eq!(counters.progress_line(), progress);
    }
}
