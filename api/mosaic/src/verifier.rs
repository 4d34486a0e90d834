//! Signatures are checked off the threads that serve others: one by one, and by one job as many as come meanwhile.
//!
//! What waits is bounded by streams: each brings a record at a time, with a dozen right behind it at most, whose bytes count as its own.

use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;
use heliograph_mosaic_wire::{InvalidRecord, Record, VerifyingKeyCache};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Records that wait for each job before another one begins: a millisecond of work.
const BATCH_SIZE: usize = 16;

type VerifyRequest = (Bytes, oneshot::Sender<Result<Record, InvalidRecord>>);

#[derive(Default)]
struct Queue {
    pending: VecDeque<VerifyRequest>,
    workers: usize,
}

/// See the module.
pub(crate) struct Verifier {
    queue: Arc<Mutex<Queue>>,
    /// Half of the processors: whatever strangers send, the others carry messages.
    max_workers: usize,
}

impl Verifier {
    pub(crate) fn new() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Self { queue: Arc::default(), max_workers: cpus.div_ceil(2) }
    }

    /// See [`Record::verify`].
    pub(crate) async fn verify(&self, bytes: Bytes) -> Result<Record, InvalidRecord> {
        let (tx, rx) = oneshot::channel();
        if self.enqueue((bytes, tx)) {
            let queue = Arc::clone(&self.queue);
            tokio::task::spawn_blocking(move || run_worker(&queue));
        }
        rx.await.expect("it reads bytes and nothing else")
    }

    /// Answers whether a job is to begin.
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
        // A defect is felt by who sent the record alone. All are told together, which wakes their thread once.
        let verify = |(bytes, tx): VerifyRequest| {
            let verify = AssertUnwindSafe(|| Record::verify_cached(bytes, &mut last_signer));
            Some((catch_unwind(verify).ok()?, tx))
        };
        let live = batch.into_iter().filter(|(_, tx)| !tx.is_closed());
        for (result, tx) in live.filter_map(verify).collect::<Vec<_>>() {
            // Whoever is gone needs no answer.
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
        assert!(enqueue(0).0, "both have ended");
    }
}
