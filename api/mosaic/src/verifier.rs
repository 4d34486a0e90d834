//! Signatures are checked off the threads that serve others: one by one, and by one job as many as come meanwhile.
//!
//! What waits is bounded by streams: each brings a record at a time, with a dozen right behind it at most, whose bytes count as its own.

use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;
use heliograph_mosaic_wire::{Invalid, LastSigner, Record};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Records that wait for each job before another one begins: a millisecond of work.
const BACKLOG: usize = 16;

type Waiting = (Bytes, oneshot::Sender<Result<Record, Invalid>>);

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    jobs: usize,
}

/// See the module.
pub(crate) struct Verifier {
    queue: Arc<Mutex<Queue>>,
    /// Half of the processors: whatever strangers send, the others carry messages.
    jobs_max: usize,
}

impl Verifier {
    pub(crate) fn new() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self { queue: Arc::default(), jobs_max: processors.div_ceil(2) }
    }

    /// See [`Record::verify`].
    pub(crate) async fn verify(&self, bytes: Bytes) -> Result<Record, Invalid> {
        let (tell, told) = oneshot::channel();
        if self.enqueue((bytes, tell)) {
            let queue = Arc::clone(&self.queue);
            tokio::task::spawn_blocking(move || work(&queue));
        }
        told.await.expect("it reads bytes and nothing else")
    }

    /// Answers whether a job is to begin.
    fn enqueue(&self, waiting: Waiting) -> bool {
        let mut queue = self.queue.lock();
        queue.waiting.push_back(waiting);
        let begins = queue.jobs < queue.waiting.len().div_ceil(BACKLOG).min(self.jobs_max);
        queue.jobs += usize::from(begins);
        begins
    }
}

fn work(queue: &Mutex<Queue>) {
    let mut last = LastSigner::default();
    loop {
        let some: Vec<_> = {
            let mut queue = queue.lock();
            let count = queue.waiting.len().min(BACKLOG);
            if count == 0 {
                queue.jobs -= 1;
                return;
            }
            queue.waiting.drain(..count).collect()
        };
        // A defect is felt by who sent the record alone. All are told together, which wakes their thread once.
        let verify = |(bytes, tell): Waiting| {
            let verify = AssertUnwindSafe(|| Record::verify_after(bytes, &mut last));
            Some((catch_unwind(verify).ok()?, tell))
        };
        let wanted = some.into_iter().filter(|(_, tell)| !tell.is_closed());
        for (verdict, tell) in wanted.filter_map(verify).collect::<Vec<_>>() {
            // Whoever is gone needs no answer.
            let _ = tell.send(verdict);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_jobs_answer_all() {
        let verifier = Verifier { queue: Arc::default(), jobs_max: 2 };
        let ask = |_| {
            let (tell, told) = oneshot::channel();
            (verifier.enqueue((Bytes::new(), tell)), told)
        };
        let (begun, answers): (Vec<_>, Vec<_>) = (0..100).map(ask).unzip();
        assert!((0..100).filter(|at| begun[*at]).eq([0, BACKLOG]));
        (0..2).for_each(|_| work(&verifier.queue));
        assert!(answers.into_iter().all(|mut told| told.try_recv() == Ok(Err(Invalid::Length))));
        assert!(ask(0).0, "both have ended");
    }
}
