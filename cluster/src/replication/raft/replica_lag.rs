//! The definition of a lagging replica: it has not acknowledged the entries that its group had
//! committed [`MAX_LAG`] ago.
//!
//! Only the leader can judge this, because a follower on a slow link does not know what it lacks.
//! The limit is a time and not a number of entries, so it means the same at any write rate and entry
//! size. A majority has every committed entry, so load cannot make a majority of one group lag.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Longer than a slow disk sync plus a round trip between continents, and shorter than the timeout
/// of a send. A group that comes to depend on a replica within this limit stalls only briefly.
const MAX_LAG: Duration = Duration::from_secs(3);

/// The committed log index at a past time, and the term at that time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CommitPoint {
    pub(super) term: u64,
    pub(super) index: u64,
}

/// A replica's recent commit points. Followers record them too, so that a new leader can judge the
/// other replicas at once.
#[derive(Debug, Default)]
pub(super) struct CommitHistory(Mutex<VecDeque<(Instant, CommitPoint)>>);

impl CommitHistory {
    pub(super) fn record(&self, point: CommitPoint) {
        let mut points = self.0.lock();
        points.push_back((Instant::now(), point));
        while points.get(1).is_some_and(|(time, _)| time.elapsed() >= MAX_LAG) {
            points.pop_front();
        }
    }

    /// Returns the newest point that is at least [`MAX_LAG`] old, or the start of the log.
    pub(super) fn baseline(&self) -> CommitPoint {
        let points = self.0.lock();
        let old = points.iter().rev().find(|(time, _)| time.elapsed() >= MAX_LAG);
        old.map(|(_, point)| *point).unwrap_or_default()
    }
}
