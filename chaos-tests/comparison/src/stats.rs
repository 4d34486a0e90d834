//! Counters for a load test.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use heliograph_chaos_tests::histogram::LatencyHistogram;
use tokio::time::Instant;

use crate::message::MessageHeader;

/// Statistics shared by all publishers and consumers of a load test.
#[derive(Debug)]
pub struct LoadStats {
    /// Random id that identifies the messages of this test.
    pub run_id: u32,
    started_at: OnceLock<Instant>,
    /// Start of the measurement window.
    pub measure_from: Duration,
    /// End of the measurement window.
    pub measure_until: Duration,
    /// Total number of messages that the server confirmed.
    pub accepted: AtomicU64,
    /// Number of messages confirmed within the measurement window.
    pub accepted_measured: AtomicU64,
    /// Number of messages received within the measurement window.
    pub delivered_measured: AtomicU64,
    /// Total number of messages that consumers acknowledged.
    pub acknowledged: AtomicU64,
    /// Total number of messages that the server rejected.
    pub rejected: AtomicU64,
    /// Number of messages that arrived twice or after a later message from the same sender.
    pub out_of_order: AtomicU64,
    /// Latency from sending a message until a consumer receives it.
    pub delivery_latency: LatencyHistogram,
}

impl LoadStats {
    /// Creates empty statistics.
    pub fn new(warm_up: Duration, duration: Duration) -> Arc<Self> {
        Arc::new(Self {
            run_id: rand::random(),
            started_at: OnceLock::new(),
            measure_from: warm_up,
            measure_until: warm_up + duration,
            accepted: AtomicU64::new(0),
            accepted_measured: AtomicU64::new(0),
            delivered_measured: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            out_of_order: AtomicU64::new(0),
            delivery_latency: LatencyHistogram::default(),
        })
    }

    /// Returns the start of the test, to which all message times are relative. The first call starts
    /// the clock, so connecting the consumers does not shorten the warm-up.
    pub fn started_at(&self) -> Instant {
        *self.started_at.get_or_init(Instant::now)
    }

    /// Records the server's response to a message.
    pub fn record_response(&self, accepted: bool) {
        if !accepted {
            self.rejected.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.accepted.fetch_add(1, Ordering::Relaxed);
        if self.is_measuring() {
            self.accepted_measured.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns `true` during the measurement window. The rates include messages that were sent
    /// during the warm-up. Otherwise, a system with a long latency would lose part of the window.
    fn is_measuring(&self) -> bool {
        (self.measure_from..self.measure_until).contains(&self.started_at().elapsed())
    }
}

/// Records the deliveries to one consumer and checks their order.
#[derive(Debug)]
pub struct DeliveryTracker {
    stats: Arc<LoadStats>,
    /// Lowest sequence number expected next from each sender. Each sender sends in ascending order.
    next_seq: Vec<u64>,
}

impl DeliveryTracker {
    /// Creates a tracker for `senders` senders, which take sequence numbers in round-robin order.
    pub fn new(stats: Arc<LoadStats>, senders: u32) -> Self {
        Self { stats, next_seq: vec![0; senders.max(1) as usize] }
    }

    /// Records that the consumer acknowledged `messages` messages.
    pub fn record_acks(&self, messages: usize) {
        self.stats.acknowledged.fetch_add(messages as u64, Ordering::Relaxed);
    }

    /// Records a received message. Returns `false` if the message belongs to a different run.
    pub fn record_delivery(&mut self, message: &[u8]) -> bool {
        let Some(header) =
            MessageHeader::decode(message).filter(|header| header.run_id == self.stats.run_id)
        else {
            return false;
        };
        let sender = (header.seq % self.next_seq.len() as u64) as usize;
        if header.seq < self.next_seq[sender] {
            self.stats.out_of_order.fetch_add(1, Ordering::Relaxed);
        }
        self.next_seq[sender] = header.seq + 1;
        if self.stats.is_measuring() {
            self.stats.delivered_measured.fetch_add(1, Ordering::Relaxed);
            let latency = self.stats.started_at().elapsed().saturating_sub(header.sent_at);
            self.stats.delivery_latency.record(latency);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::MESSAGE_BYTES;

    fn message(stats: &LoadStats, seq: u64) -> bytes::Bytes {
        MessageHeader { run_id: stats.run_id, sent_at: Duration::ZERO, seq }
            .encode(&[0; MESSAGE_BYTES])
    }

    #[test]
    fn order_is_checked_per_sender() {
        let stats = LoadStats::new(Duration::ZERO, Duration::from_secs(1000));
        let mut tracker = DeliveryTracker::new(stats.clone(), 2);
        // One sender uses the even sequence numbers and the other uses the odd ones.
        for seq in [0, 2, 1, 4, 3] {
            assert!(tracker.record_delivery(&message(&stats, seq)));
        }
        let out_of_order = || stats.out_of_order.load(Ordering::Relaxed);
        assert_eq!(out_of_order(), 0);
        tracker.record_delivery(&message(&stats, 4));
        assert_eq!(out_of_order(), 1, "a duplicate should count as out of order");
        tracker.record_delivery(&message(&stats, 1));
        assert_eq!(
            out_of_order(),
            2,
            "a message that arrives after a later one should count as out of order"
        );
        assert_eq!(stats.delivered_measured.load(Ordering::Relaxed), 7);
    }

    #[test]
    fn messages_from_other_runs_are_ignored() {
        let stats = LoadStats::new(Duration::ZERO, Duration::from_secs(1000));
        let mut tracker = DeliveryTracker::new(stats.clone(), 1);
        let other = MessageHeader { run_id: stats.run_id ^ 1, sent_at: Duration::ZERO, seq: 0 };
        assert!(!tracker.record_delivery(&other.encode(&[0; MESSAGE_BYTES])));
        assert!(!tracker.record_delivery(b"something else"));
        assert_eq!(stats.delivered_measured.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn warm_up_is_excluded_from_measurement() {
        let stats = LoadStats::new(Duration::from_secs(5), Duration::from_secs(5));
        stats.record_response(true);
        tokio::time::advance(Duration::from_secs(6)).await;
        stats.record_response(true);
        stats.record_response(false);
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        assert_eq!((read(&stats.accepted), read(&stats.accepted_measured)), (2, 1));
        assert_eq!(read(&stats.rejected), 1);
    }
}
