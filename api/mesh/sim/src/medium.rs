//! The air between radios: one speaks at a time, and it takes its time.

use std::{collections::VecDeque, time::Duration};

use heliograph_mesh_wire::Packet;

/// What a radio keeps until it can send it. What is above it drops, without a word.
const MAX_TX_QUEUE_LEN: usize = 16;
/// The header that every packet has in the air.
const HEADER_BYTES: usize = 16;

/// What waits to be sent, in the order in which it is.
#[derive(Default)]
pub(crate) struct Medium {
    queue: VecDeque<(usize, Packet)>,
    /// When the first one has been heard.
    next_arrival_at: Duration,
    dropped: usize,
}

impl Medium {
    /// The radio `sender` wants to send this.
    pub(crate) fn transmit(&mut self, sender: usize, packet: Packet, now: Duration) {
        if self.queue.iter().filter(|(other, _)| *other == sender).count() >= MAX_TX_QUEUE_LEN {
            self.dropped += 1;
            return;
        }
        if self.queue.is_empty() {
            self.next_arrival_at = now + airtime(&packet);
        }
        self.queue.push_back((sender, packet));
    }

    /// What all others hear now, and who sent it.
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

    /// When the next one is heard.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        (!self.queue.is_empty()).then_some(self.next_arrival_at)
    }

    /// How many packets were lost since nobody could send them.
    pub(crate) fn dropped(&self) -> usize {
        self.dropped
    }
}

/// What a packet takes on LongFast: half a second with nothing in it, two seconds with all that fits.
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
        assert_eq!((medium.queue.len(), medium.dropped()), (17, 4));
        assert!(medium.receive(Duration::ZERO).is_none());
        let mut received = 0;
        while let Some(deadline) = medium.deadline() {
            assert!(medium.receive(deadline).is_some());
            received += 1;
        }
        assert_eq!(received, 17);
    }
}
