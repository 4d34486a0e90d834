//! Flow control for large transfers, such as snapshots, that are sent as many calls.
//!
//! A transfer needs one round trip of data in flight to fill a link. Any further data only waits in
//! a queue, where it delays the other calls on [`Lane::Bulk`](crate::Lane::Bulk) and can miss its
//! own deadline. The window is therefore the amount of data that was delivered during the last two
//! round trips. It grows quickly while the link has spare capacity. On a full link, it keeps the
//! queue about one round trip long.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// The window of a new or slow transfer. 2 MiB holds two of the largest chunks, so that one chunk
/// is on its way while the other is read or written.
const MIN_WINDOW_BYTES: usize = 2 * 1024 * 1024;

/// The largest window, which bounds the memory of the transfers to one peer. 16 MiB is the QUIC
/// window of a lane, and allows 107 MiB/s at a round-trip time of 150 ms.
pub const MAX_TRANSFER_WINDOW_BYTES: usize = 16 * 1024 * 1024;

/// Time that is added to the two round trips for reading and writing a chunk. On a LAN, the disks
/// take much longer than the network.
const PROCESSING_TIME: Duration = Duration::from_millis(20);

/// Limits the bytes that the transfers between this node and one peer have in flight.
#[derive(Debug, Default)]
pub struct TransferWindow {
    /// Makes the callers wait in the order of their arrival.
    turn: tokio::sync::Mutex<()>,
    usage: Mutex<Usage>,
    released: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    in_flight_bytes: usize,
    /// The time and size of each recent delivery, oldest first.
    deliveries: VecDeque<(Instant, usize)>,
    delivered_bytes: usize,
}

impl Usage {
    fn try_reserve(&mut self, bytes: usize, round_trip: Duration) -> bool {
        while let Some(&(at, delivered)) = self.deliveries.front()
            && at.elapsed() > 2 * round_trip + PROCESSING_TIME
        {
            self.deliveries.pop_front();
            self.delivered_bytes -= delivered;
        }
        let window = self.delivered_bytes.clamp(MIN_WINDOW_BYTES, MAX_TRANSFER_WINDOW_BYTES);
        let fits = self.in_flight_bytes == 0 || self.in_flight_bytes + bytes <= window;
        if fits {
            self.in_flight_bytes += bytes;
        }
        fits
    }
}

impl TransferWindow {
    /// Waits until a chunk of `bytes` bytes may be sent or requested. `round_trip` is the minimum
    /// round-trip time to the peer.
    pub async fn reserve(self: Arc<Self>, bytes: usize, round_trip: Duration) -> WindowSlot {
        let turn = self.turn.lock().await;
        while !self.usage.lock().try_reserve(bytes, round_trip) {
            self.released.notified().await;
        }
        drop(turn);
        WindowSlot { window: self, bytes }
    }
}

/// The part of a [`TransferWindow`] that one chunk occupies until this value is dropped.
#[derive(Debug)]
pub struct WindowSlot {
    window: Arc<TransferWindow>,
    bytes: usize,
}

impl WindowSlot {
    /// Records that the chunk has arrived, which lets the window grow.
    pub fn delivered(self) {
        let mut usage = self.window.usage.lock();
        usage.deliveries.push_back((Instant::now(), self.bytes));
        usage.delivered_bytes += self.bytes;
    }
}

impl Drop for WindowSlot {
    fn drop(&mut self) {
        self.window.usage.lock().in_flight_bytes -= self.bytes;
        self.window.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::{FutureExt as _, StreamExt as _, stream};

    use super::*;

    const MIB: usize = 1024 * 1024;
    const ROUND_TRIP: Duration = Duration::from_millis(150);

    /// Sends 1,000 MiB over a link that carries `link_rate` MiB/s. Returns the achieved rate, and
    /// the longest time that a chunk waited for the link.
    async fn transfer(link_rate: u32) -> (f64, Duration) {
        let (window, start) = (Arc::<TransferWindow>::default(), Instant::now());
        let (idle_at, longest_wait) = (Cell::new(start), Cell::new(Duration::ZERO));
        let send = |slot: WindowSlot| {
            let sent_at = idle_at.get().max(Instant::now());
            longest_wait.set(longest_wait.get().max(sent_at - Instant::now()));
            idle_at.set(sent_at + Duration::from_secs(1) / link_rate);
            tokio::time::sleep_until(idle_at.get() + ROUND_TRIP).map(|()| slot.delivered())
        };
        let slots = stream::iter(0..1000).then(|_| Arc::clone(&window).reserve(MIB, ROUND_TRIP));
        slots.map(send).buffer_unordered(1000).count().await;
        (1000.0 / start.elapsed().as_secs_f64(), longest_wait.get())
    }

    #[tokio::test(start_paused = true)]
    async fn window_fills_link_and_keeps_queue_short() {
        for link_rate in [1, 10, 25, 80] {
            let (rate, wait) = transfer(link_rate).await;
            assert!(rate > 0.85 * f64::from(link_rate), "{rate} of {link_rate} MiB/s");
            let limit = 2 * ROUND_TRIP + Duration::from_secs(1) / link_rate;
            assert!(wait < limit, "{wait:?} at {link_rate} MiB/s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn window_is_bounded_on_fast_link() {
        let (rate, _) = transfer(10_000).await;
        assert!((90.0..107.0).contains(&rate), "{rate} MiB/s");
    }

    #[tokio::test(start_paused = true)]
    async fn failed_chunk_frees_its_slot_without_growing_window() {
        let window = Arc::<TransferWindow>::default();
        let reserve = || Arc::clone(&window).reserve(MIB, ROUND_TRIP).now_or_never();
        for _ in 0..10 {
            let slots = [reserve(), reserve(), reserve()];
            assert_eq!(slots.each_ref().map(Option::is_some), [true, true, false]);
        }
    }
}
