//! The shared radio medium. Only one packet is transmitted at a time, with a realistic airtime.

use std::{collections::VecDeque, time::Duration};

use heliograph_mesh_wire::Packet;

/// Capacity of each radio's transmit queue. Further packets are dropped silently.
const MAX_TX_QUEUE_LEN: usize = 16;
/// Size of a packet's over-the-air header.
const HEADER_BYTES: usize = 16;

/// The packets that are waiting for transmission, in order.
#[derive(Default)]
pub(crate) struct Medium {
    queue: VecDeque<(usize, Packet)>,
    /// Time at which the first queued packet finishes transmitting.
    next_arrival_at: Duration,
}

impl Medium {
    /// Queues a packet from radio `sender`, or drops it if that radio's queue is full.
    pub(crate) fn transmit(&mut self, sender: usize, packet: Packet, now: Duration) {
        if self.queue.iter().filter(|(other, _)| *other == sender).count() >= MAX_TX_QUEUE_LEN {
            return;
        }
        if self.queue.is_empty() {
            self.next_arrival_at = now + airtime(&packet);
        }
        self.queue.push_back((sender, packet));
    }

    /// Discards the packets that radio `sender` has queued.
    pub(crate) fn cancel(&mut self, sender: usize) {
        self.queue.retain(|(other, _)| *other != sender);
    }

    /// Returns the next packet that has finished transmitting, with the index of its sender.
    pub(crate) fn receive(&mut self, now: Duration) -> Option<(usize, Packet)> {
        if self.deadline().is_none_or(|next_arrival_at| now < next_arrival_at) {
            return None;
        }
        let received = self.queue.pop_front();
        if let Some((_, next)) = self.queue.front() {
            self.next_arrival_at += airtime(next);
        }
        received
    }

    /// Returns the time at which the next packet arrives.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        (!self.queue.is_empty()).then_some(self.next_arrival_at)
    }
}

/// Returns a packet's airtime with the LongFast preset: about 0.5 seconds when empty and 2 seconds
/// when full.
fn airtime(packet: &Packet) -> Duration {
    let bytes = HEADER_BYTES + packet.encrypted().map_or(0, |payload| payload.len());
    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
    Duration::from_micros(265_000) + bytes * Duration::from_micros(7_430)
}

#[cfg(test)]
mod tests {
    use heliograph_mesh_wire::Payload;

    use super::*;

    #[test]
    fn airtime_matches_long_fast_preset() {
        let airtime_of = |bytes: usize| {
            let payload = vec![0; bytes - HEADER_BYTES].into();
            airtime(&Packet { payload: Some(Payload::Encrypted(payload)), ..Packet::default() })
        };
        for (bytes, milliseconds) in [(29, 480), (100, 1000), (200, 1750), (255, 2160)] {
            let error = airtime_of(bytes).as_millis().abs_diff(milliseconds);
            assert!(error < 30, "{bytes} bytes: {:?}", airtime_of(bytes));
        }
    }

    #[test]
    fn full_transmit_queue_drops_packets() {
        let mut medium = Medium::default();
        for id in 0..20 {
            medium.transmit(0, Packet { id, ..Packet::default() }, Duration::ZERO);
        }
        medium.transmit(1, Packet::default(), Duration::ZERO);
        assert_eq!(medium.queue.len(), 17);
        assert!(medium.receive(Duration::ZERO).is_none());
        let mut received = 0;
        while let Some(deadline) = medium.deadline() {
            assert!(medium.receive(deadline).is_some());
            received += 1;
        }
        assert_eq!(received, 17);
    }
}
