//! Verifies record signatures on blocking threads, so that verification does not stall async tasks.
//!
//! Records wait in a queue. Each signature is verified separately, and a worker thread keeps
//! running until the queue is empty.
//!
//! The queue needs no size limit, because each client stream adds only a few records at a time.
//! These are the current record and about a dozen records that were read ahead. Queued records
//! count toward the client's memory budget.

use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;
use heliograph_mosaic_wire::{InvalidRecord, Record, VerifyingKeyCache};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Number of queued records that one signature verification thread is expected to handle. If the
/// queue holds more records per thread, another thread starts. Verifying this many records takes
/// about 1 ms.
const BATCH_SIZE: usize = 16;

type VerifyRequest = (Bytes, oneshot::Sender<Result<Record, InvalidRecord>>);

#[derive(Default)]
struct Queue {
    pending: VecDeque<VerifyRequest>,
    workers: usize,
}

/// Verifies record signatures, using a queue and a pool of worker threads.
pub(crate) struct Verifier {
    queue: Arc<Mutex<Queue>>,
    /// Maximum number of signature verification threads. This is half the number of CPUs, so that a
    /// large number of submitted records cannot take all CPU time away from message delivery.
    max_workers: usize,
}

impl Verifier {
    pub(crate) fn new() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Self { queue: Arc::default(), max_workers: cpus.div_ceil(2) }
    }

    /// Parses a record and verifies its signature with [`Record::verify`] on a blocking thread.
    pub(crate) async fn verify(&self, bytes: Bytes) -> Result<Record, InvalidRecord> {
        let (tx, rx) = oneshot::channel();
        if self.enqueue((bytes, tx)) {
            let queue = Arc::clone(&self.queue);
            tokio::task::spawn_blocking(move || run_worker(&queue));
        }
        rx.await.expect("signature verification only reads bytes and does not panic")
    }

    /// Adds a record to the queue for signature verification. Returns `true` if the caller must
    /// start another worker thread.
    fn enqueue(&self, request: VerifyRequest) -> bool {
        let mut queue = self.queue.lock();
        queue.pending.push_back(request);
        let should_spawn =
            queue.workers < queue.pending.len().div_ceil(BATCH_SIZE).min(self.max_workers);
        queue.workers += usize::from(should_spawn);
        should_spawn
    }
}

fn run_worker(queue: &Mutex<Queue>) {
    let mut last_signer = VerifyingKeyCache::default();
    loop {
        let batch: Vec<_> = {
            let mut queue = queue.lock();
            let count = queue.pending.len().min(BATCH_SIZE);
            if count == 0 {
                queue.workers -= 1;
                return;
            }
            queue.pending.drain(..count).collect()
        };
        // Catch panics, so that a panic affects only the record that caused it. Verify the whole
        // batch before sending any result, so that the receiving thread wakes only once.
        let verify = |(bytes, tx): VerifyRequest| {
            let verify = AssertUnwindSafe(|| Record::verify_cached(bytes, &mut last_signer));
            Some((catch_unwind(verify).ok()?, tx))
        };
        let live = batch.into_iter().filter(|(_, tx)| !tx.is_closed());
        for (result, tx) in live.filter_map(verify).collect::<Vec<_>>() {
            // Sending fails only if the caller has stopped waiting for the result.
            let _ = tx.send(result);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_workers_complete_all_requests() {
        let verifier = Verifier { queue: Arc::default(), max_workers: 2 };
        let enqueue = |_| {
            let (tx, rx) = oneshot::channel();
            (verifier.enqueue((Bytes::new(), tx)), rx)
        };
        let (spawned, receivers): (Vec<_>, Vec<_>) = (0..100).map(enqueue).unzip();
        assert!((0..100).filter(|index| spawned[*index]).eq([0, BATCH_SIZE]));
        (0..2).for_each(|_| run_worker(&verifier.queue));
        assert!(
            receivers.into_iter().all(|mut rx| rx.try_recv() == Ok(Err(InvalidRecord::Length)))
        );
        assert!(enqueue(0).0, "a new worker should start after both workers have exited");
    }
}
