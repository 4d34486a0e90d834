//! Piggybacks commit index updates on the next `AppendEntries` request that has entries.
//!
//! After each entry, openraft sends every follower a request that only carries the new commit
//! index. Delaying that request is safe. No client waits for it, and a follower that becomes leader
//! commits the entries again.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};

use super::rpc::AppendRequest;

/// Maximum time that the leader delays a commit index update, in order to send it together with new
/// log entries. This is about 1/8 of the heartbeat interval, so followers never lag by much.
const LINGER: Duration = Duration::from_millis(60);

/// Filters a stream of `AppendEntries` requests. A request without entries is dropped if another
/// request follows within [`LINGER`].
///
/// This is safe because openraft matches responses to requests by log position. The response to the
/// later request also counts for the dropped request.
pub(super) fn piggyback_commits(
    input: impl Stream<Item = AppendRequest> + Send + Unpin + 'static,
) -> impl Stream<Item = AppendRequest> + Send + Unpin + 'static {
    let start = (input.fuse(), true);
    let merged = stream::unfold(start, |(mut input, is_first)| async move {
        let mut request = input.next().await?;
        // Never delay the first request of a replication stream. openraft may have sent it to find
        // the end of the follower's log, and then waits for the response.
        while !is_first && request.entries.is_empty() {
            match tokio::time::timeout(LINGER, input.next()).await {
                Ok(Some(next)) => request = next,
                // No further request arrived in time, so send the delayed request now. The input
                // may have ended, but the next iteration can still poll it safely because the
                // stream is fused.
                Ok(None) | Err(_) => break,
            }
        }
        Some((request, (input, false)))
    });
    Box::pin(merged)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use openraft::{EntryPayload, entry::RaftEntry as _};
    use tokio::{sync::mpsc, time::Instant};

    use super::*;
    use crate::replication::raft::types::{CommittedLeaderId, Entry, EntryData, LogId, Vote};

    fn log_id(index: u64) -> LogId {
        LogId { leader_id: CommittedLeaderId::new(1), index }
    }

    /// Returns a request with one entry for each index in `entries` and the commit index `commit`.
    fn request(entries: std::ops::Range<u64>, commit: u64) -> AppendRequest {
        let payload = || EntryPayload::Normal(EntryData(Bytes::from_static(&[1])));
        AppendRequest {
            vote: Vote::new(1, 1),
            prev_log_id: Some(log_id(entries.start - 1)),
            leader_commit: Some(log_id(commit)),
            entries: entries.map(|index| Entry::new(log_id(index), payload())).collect(),
        }
    }

    fn summarize(request: &AppendRequest) -> (usize, u64) {
        (request.entries.len(), request.leader_commit.map_or(0, |log_id| log_id.index))
    }

    /// Returns a sender and the stream that `piggyback_commits` produces from it.
    fn pipe() -> (mpsc::UnboundedSender<AppendRequest>, impl Stream<Item = AppendRequest> + Unpin) {
        let (input, mut output) = mpsc::unbounded_channel();
        let output = stream::poll_fn(move |cx| output.poll_recv(cx));
        (input, piggyback_commits(output))
    }

    #[tokio::test(start_paused = true)]
    async fn commit_is_piggybacked_on_next_entries() {
        let (input, mut output) = pipe();
        let start = Instant::now();
        input.send(request(1..2, 0)).unwrap();
        assert_eq!(summarize(&output.next().await.unwrap()), (1, 0));
        input.send(request(2..2, 1)).unwrap();
        assert!(
            output.next().now_or_never().is_none(),
            "the commit-only request should be delayed"
        );
        input.send(request(2..4, 1)).unwrap();
        assert_eq!(summarize(&output.next().await.unwrap()), (2, 1));
        assert_eq!(Instant::now(), start);
    }

    #[tokio::test(start_paused = true)]
    async fn commit_without_entries_is_sent_after_linger() {
        let (input, mut output) = pipe();
        input.send(request(1..2, 0)).unwrap();
        output.next().await.unwrap();
        let start = Instant::now();
        input.send(request(2..2, 1)).unwrap();
        assert_eq!(summarize(&output.next().await.unwrap()), (0, 1));
        assert_eq!(start.elapsed(), LINGER);
    }

    #[tokio::test(start_paused = true)]
    async fn initial_probe_is_sent_immediately() {
        let (input, mut output) = pipe();
        let start = Instant::now();
        input.send(request(1..1, 0)).unwrap();
        assert_eq!(summarize(&output.next().await.unwrap()), (0, 0));
        assert_eq!(Instant::now(), start);
    }

    #[tokio::test(start_paused = true)]
    async fn pending_commit_is_flushed_before_stream_ends() {
        let (input, mut output) = pipe();
        input.send(request(1..2, 0)).unwrap();
        output.next().await.unwrap();
        input.send(request(2..2, 1)).unwrap();
        drop(input);
        assert_eq!(summarize(&output.next().await.unwrap()), (0, 1));
        assert!(output.next().await.is_none());
    }
}
