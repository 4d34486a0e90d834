//! Congestion control: Cubic, without its reaction to rare packet loss on an idle path.
//!
//! Cubic treats every lost packet as congestion. A link between regions also loses about 1 in
//! 10,000 packets for other reasons, which limits Cubic to a few MiB/s at a round-trip time of
//! 150 ms. Congestion shows in one of two ways: a queue raises the round-trip time, or many packets
//! are lost. A loss with neither sign is retransmitted as usual, but is hidden from Cubic.
//!
//! On a link of 12 MiB/s with that delay and loss, this controller reached 7 to 9 MiB/s, and
//! quinn's NewReno, Cubic and BBR reached 4 to 6 MiB/s. BBR also made the link drop 8% to 15% of
//! the packets, which would hit Raft traffic too. The ignored tests named `manual_transfer_*`
//! repeat the measurement for this controller.

use std::{any::Any, sync::Arc, time::Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

/// Number of delivered bytes that excuse one lost byte. The resulting 0.2% is 20 times the loss of
/// a good link, and 10% of the loss that BBR version 2 accepts.
const DELIVERED_BYTES_PER_LOST_BYTE: u64 = 500;

/// Maximum loss that is excused at once. 16 KiB is about 10 packets.
const MAX_EXCUSED_BYTES: u64 = 16 * 1024;

const MAX_CREDIT: u64 = MAX_EXCUSED_BYTES * DELIVERED_BYTES_PER_LOST_BYTE;

/// A path has a queue if its round-trip time exceeds the minimum by more than 1/4. Jitter and
/// delayed acknowledgements stay below that between regions.
const QUEUE_DIVISOR: u32 = 4;

/// Creates the congestion controller of each connection.
pub(super) struct LossTolerantCubicConfig(pub(super) Arc<CubicConfig>);

impl ControllerFactory for LossTolerantCubicConfig {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let cubic = Arc::clone(&self.0).build(now, current_mtu);
        Box::new(LossTolerantCubic { cubic, credit: MAX_CREDIT, has_queue: false })
    }
}

struct LossTolerantCubic {
    cubic: Box<dyn Controller>,
    /// The delivered bytes that have not excused a loss yet.
    credit: u64,
    has_queue: bool,
}

impl Controller for LossTolerantCubic {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.credit = MAX_CREDIT.min(self.credit + bytes);
        self.has_queue = rtt.get() > rtt.min() + rtt.min() / QUEUE_DIVISOR;
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        let cost = lost_bytes.saturating_mul(DELIVERED_BYTES_PER_LOST_BYTE);
        // An event without lost bytes is a router's explicit congestion notification (ECN).
        let is_rare_loss = lost_bytes > 0 && cost <= self.credit && !is_persistent_congestion;
        self.credit = self.credit.saturating_sub(cost);
        if self.has_queue || !is_rare_loss {
            self.cubic.on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
        }
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, last: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, last);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET_BYTES: u64 = 1_400;

    /// Returns `true` if the window shrinks after the given congestion events.
    fn shrinks(has_queue: bool, is_persistent: bool, losses: &[u64]) -> bool {
        let now = tokio::time::Instant::now().into_std();
        let cubic = Arc::new(CubicConfig::default()).build(now, 1_200);
        let mut controller = LossTolerantCubic { cubic, credit: MAX_CREDIT, has_queue };
        for lost_bytes in losses {
            controller.on_congestion_event(now, now, is_persistent, *lost_bytes);
        }
        controller.window() < controller.initial_window()
    }

    #[test]
    fn only_rare_loss_on_path_without_queue_is_ignored() {
        assert!(!shrinks(false, false, &[PACKET_BYTES; 10]));
        assert!(shrinks(false, false, &[PACKET_BYTES; 12]), "frequent loss");
        assert!(shrinks(false, false, &[12 * PACKET_BYTES]), "a burst of loss");
        assert!(shrinks(true, false, &[PACKET_BYTES]), "loss behind a queue");
        assert!(shrinks(false, true, &[PACKET_BYTES]), "persistent congestion");
        assert!(shrinks(false, false, &[0]), "explicit congestion notification");
    }
}
