//! Sends a distant follower several `AppendEntries` requests without waiting for the responses.
//!
//! A nearby follower gets one request at a time, because the entries that arrive in the meantime
//! then share the next request. See `docs/design/replication.md#regions`.

use std::time::Duration;

use futures_util::{
    Stream, StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream, Fuse, FuturesOrdered},
};
use heliograph_transport::{Network, NodeId};
use openraft::{
    errors::{RPCError, Unreachable},
    raft::AppendError,
};

use super::{
    follower_progress::{entry_bytes, last_log_id},
    rpc::{AppendRequest, AppendResponse},
    types::TypeConfig,
};

/// The round-trip time from which a peer counts as distant. The zones of one region are closer than
/// this, and there the larger batches of sequential requests save more time than pipelining does.
pub(super) const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(5);
/// Maximum number of requests in flight to one follower. This allows a request every 5 ms at a
/// round-trip time of 300 ms.
const MAX_REQUESTS: usize = 64;
/// No further request is sent while this many bytes are in flight to the follower. At 150 ms, one
/// group can replicate 13 MiB/s.
const MAX_BYTES: usize = 2 * 1024 * 1024;

/// Returns whether `peer` is far enough away for pipelining, or `None` if it is not connected.
pub(super) fn is_distant(network: &dyn Network, peer: NodeId) -> Option<bool> {
    Some(network.round_trip_time(peer)?.minimum >= DISTANT_ROUND_TRIP)
}

pub(super) type AppendResult = Result<AppendResponse, RPCError<TypeConfig>>;
/// An [`AppendResult`] in the form that openraft expects.
pub(super) type RaftAppendResult =
    Result<openraft::raft::AppendResult<TypeConfig>, RPCError<TypeConfig>>;
pub(super) type AppendResponses<'a> = BoxStream<'a, RaftAppendResult>;

/// Converts the result of `request` for openraft.
pub(super) fn raft_result(request: &AppendRequest, result: AppendResult) -> RaftAppendResult {
    Ok(match result? {
        AppendResponse::Success => Ok(last_log_id(request)),
        AppendResponse::Conflict => {
            let invalid = || Unreachable::from_string("the peer reported a conflict at no entry");
            let log_id = request.prev_log_id.ok_or_else(invalid)?;
            Err(AppendError::Conflict { log_id, hint: None })
        }
        AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
    })
}

/// The client that sends a leader's requests to one follower.
pub(super) trait Follower: Copy + Send + Sync {
    /// Returns `true` if requests to the follower should be pipelined.
    fn is_distant(self) -> bool;

    /// Sends a request while no other is in flight. A conflict then proves that the follower lacks
    /// the previous entry.
    fn append_alone(self, request: &AppendRequest) -> impl Future<Output = AppendResult> + Send;

    /// Sends a request that follows `bytes_ahead` bytes of entries that are still in flight.
    fn append_behind(
        self,
        request: &AppendRequest,
        bytes_ahead: usize,
    ) -> impl Future<Output = AppendResult> + Send;
}

struct Completed {
    request: AppendRequest,
    was_alone: bool,
    result: AppendResult,
}

struct Pipeline<'a, F, S> {
    follower: F,
    requests: Fuse<S>,
    in_flight: FuturesOrdered<BoxFuture<'a, Completed>>,
    bytes_in_flight: usize,
    /// Whether the follower has accepted a request. Until then, the end of its log is unknown.
    is_matched: bool,
}

/// Sends `requests` to the follower, and returns the responses in the same order. The stream ends
/// after the first request that does not succeed at once, and openraft then starts a new stream.
pub(super) fn stream_append<'a>(
    follower: impl Follower + 'a,
    requests: impl Stream<Item = AppendRequest> + Send + Unpin + 'a,
) -> AppendResponses<'a> {
    let (requests, in_flight) = (requests.fuse(), FuturesOrdered::new());
    let pipeline =
        Pipeline { follower, requests, in_flight, bytes_in_flight: 0, is_matched: false };
    Box::pin(stream::unfold(Some(pipeline), move |pipeline| async move {
        let mut pipeline = pipeline?;
        let Completed { request, was_alone, mut result } = pipeline.next_completed().await?;
        let pipeline = matches!(result, Ok(AppendResponse::Success)).then_some(pipeline);
        // The follower may have handled this request before the previous one. openraft would take
        // that conflict for a loss of acknowledged entries, so ask again.
        if !was_alone && matches!(result, Ok(AppendResponse::Conflict)) {
            result = follower.append_alone(&request).await;
        }
        Some((raft_result(&request, result), pipeline))
    }))
}

impl<'a, F: Follower + 'a, S: Stream<Item = AppendRequest> + Unpin> Pipeline<'a, F, S> {
    /// Sends new requests until the oldest one completes. Returns `None` after the last request.
    async fn next_completed(&mut self) -> Option<Completed> {
        loop {
            let has_room = self.has_room();
            tokio::select! {
                biased; // Responses come first, because clients wait for them.
                Some(completed) = self.in_flight.next() => {
                    self.bytes_in_flight -= entry_bytes(&completed.request);
                    self.is_matched = true;
                    return Some(completed);
                }
                Some(request) = self.requests.next(), if has_room => self.send(request),
                else => return None,
            }
        }
    }

    fn has_room(&self) -> bool {
        let is_within_limits =
            self.in_flight.len() < MAX_REQUESTS && self.bytes_in_flight < MAX_BYTES;
        self.in_flight.is_empty()
            || (self.is_matched && is_within_limits && self.follower.is_distant())
    }

    fn send(&mut self, request: AppendRequest) {
        let (follower, was_alone) = (self.follower, self.in_flight.is_empty());
        let bytes_ahead = self.bytes_in_flight;
        self.bytes_in_flight += entry_bytes(&request);
        self.in_flight.push_back(Box::pin(async move {
            let result = match was_alone {
                true => follower.append_alone(&request).await,
                false => follower.append_behind(&request, bytes_ahead).await,
            };
            Completed { request, was_alone, result }
        }));
    }
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, entry::RaftEntry as _};
    use parking_lot::Mutex;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::replication::raft::types::{CommittedLeaderId, Entry, EntryData, LogId, Vote};

    const ROUND_TRIP: Duration = Duration::from_millis(100);

    #[derive(Default)]
    struct FakeFollower {
        is_distant: bool,
        /// The entry that overtakes the entry before it when it is pipelined.
        overtaking: Option<u64>,
        last_index: Mutex<u64>,
    }

    impl FakeFollower {
        async fn append(&self, request: &AppendRequest, is_early: bool) -> AppendResult {
            let index = request.entries[0].log_id.index;
            let fits = !is_early && index <= *self.last_index.lock() + 1;
            if fits {
                *self.last_index.lock() = index;
            }
            sleep(ROUND_TRIP).await;
            Ok(if fits { AppendResponse::Success } else { AppendResponse::Conflict })
        }
    }

    impl Follower for &FakeFollower {
        fn is_distant(self) -> bool {
            self.is_distant
        }

        async fn append_alone(self, request: &AppendRequest) -> AppendResult {
            self.append(request, false).await
        }

        async fn append_behind(self, request: &AppendRequest, _: usize) -> AppendResult {
            self.append(request, self.overtaking == Some(request.entries[0].log_id.index)).await
        }
    }

    /// Sends one request of `bytes` bytes for each index. Returns the index that each response
    /// acknowledges (`None` for a conflict), and the number of round trips.
    async fn run(
        follower: &FakeFollower,
        indexes: std::ops::RangeInclusive<u64>,
        bytes: usize,
    ) -> (Vec<Option<u64>>, u128) {
        let log_id = |index| LogId { leader_id: CommittedLeaderId::new(1), index };
        let data = EntryData(vec![0; bytes].into());
        let requests = indexes.map(|index| AppendRequest {
            vote: Vote::new(1, 1),
            prev_log_id: Some(log_id(index - 1)),
            leader_commit: None,
            entries: vec![Entry::new(log_id(index), EntryPayload::Normal(data.clone()))],
        });
        let started_at = Instant::now();
        let responses = stream_append(follower, stream::iter(requests));
        let acked = responses.map(|it| it.unwrap().ok().flatten().map(|last| last.index));
        (acked.collect().await, started_at.elapsed().as_millis() / ROUND_TRIP.as_millis())
    }

    /// A rejection that arrived as a success would let the leader commit without a majority.
    #[test]
    fn leader_gets_the_result_that_the_follower_returned() {
        let log_id = |index| LogId { leader_id: CommittedLeaderId::new(1), index };
        let request = AppendRequest {
            vote: Vote::new(1, 1),
            prev_log_id: Some(log_id(3)),
            leader_commit: None,
            entries: vec![Entry::new(log_id(4), EntryPayload::Blank)],
        };
        for result in [
            Ok(Some(log_id(4))),
            Err(AppendError::Conflict { log_id: log_id(3), hint: None }),
            Err(AppendError::HigherVote(Vote::new(2, 2))),
        ] {
            let response = AppendResponse::from(result.clone());
            assert_eq!(raft_result(&request, Ok(response)).unwrap(), result);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_distant_follower_gets_several_requests_per_round_trip() {
        let count = 2 * MAX_REQUESTS as u64 + 1;
        for (is_distant, round_trips) in [(true, 3), (false, count.into())] {
            let follower = FakeFollower { is_distant, ..FakeFollower::default() };
            assert_eq!(
                run(&follower, 1..=count, 1).await,
                ((1..=count).map(Some).collect(), round_trips)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_in_flight_are_limited() {
        let follower = FakeFollower { is_distant: true, ..FakeFollower::default() };
        assert_eq!(run(&follower, 1..=7, MAX_BYTES / 2).await.1, 4);
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_overtakes_another_is_repeated_and_reports_no_conflict() {
        let follower = FakeFollower { is_distant: true, overtaking: Some(4), ..Default::default() };
        assert_eq!(run(&follower, 1..=9, 1).await.0, [1, 2, 3, 4].map(Some));
    }

    #[tokio::test(start_paused = true)]
    async fn stream_ends_at_a_real_conflict() {
        let follower = FakeFollower { is_distant: true, ..FakeFollower::default() };
        assert_eq!(run(&follower, 5..=9, 1).await, (vec![None], 1));
    }
}
