//! Keeps disk reads off the async worker threads.
//!
//! Rows are read synchronously, under the replica's lock. A read that waits for the disk would stop
//! a worker thread and the shard, for about 1 ms on a network volume. Callers therefore try their
//! reads without blocking first, and let the blocking thread pool fetch what is missing.

use std::sync::Arc;

use futures_util::future::join_all;
use heliograph_storage::DiskRead;

use crate::runtime::spawn_blocking;

/// Maximum number of threads that read for one caller. A network volume serves about this many
/// reads at once before its latency rises.
const MAX_THREADS: usize = 16;

/// Maximum number of times that [`prefetch`] waits for the disk. An expiry needs the most: it reads
/// the expiry index, then the messages, and then the usage of their senders.
const MAX_ROUNDS: usize = 3;

/// Runs the disk reads that `load` returns, and repeats this while their results lead to more.
pub(crate) async fn prefetch(mut load: impl FnMut() -> Vec<DiskRead>) {
    for _ in 0..MAX_ROUNDS {
        let reads = load();
        if reads.is_empty() {
            return;
        }
        run_disk_reads(reads).await;
    }
}

/// Runs the reads concurrently on the blocking thread pool. Their data is then in the caches.
/// Dropping the future skips the reads that have not started, so that they cannot pile up.
pub(crate) async fn run_disk_reads(mut reads: Vec<DiskRead>) {
    let per_thread = reads.len().div_ceil(MAX_THREADS);
    let (mut jobs, waiting) = (Vec::new(), Arc::new(()));
    while !reads.is_empty() {
        let share = reads.split_off(reads.len().saturating_sub(per_thread));
        let caller = Arc::downgrade(&waiting);
        let wanted = share.into_iter().take_while(move |_| caller.strong_count() > 0);
        jobs.push(spawn_blocking(move || wanted.for_each(DiskRead::run)));
    }
    join_all(jobs).await;
}
