//! Detects Raft leadership changes during a benchmark. Such changes can reveal a problem, because
//! high load alone must not make the cluster consider a running node dead.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde::Serialize;

use super::cost::MetricsSnapshot;
use crate::{
    cluster::{ManifestNode, StatusSummary},
    wire::ClientEndpoint,
};

/// The name of the metric that counts the Raft elections that a node started because it considered
/// a peer dead.
const ELECTIONS_METRIC: &str = "heliograph_cluster_elections_total";

/// The leadership changes during an interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LeadershipChanges {
    /// The number of Raft elections that started because a node considered a peer dead. If no node
    /// actually died, these elections were unnecessary.
    pub elections: u64,
    /// The amount by which the Raft terms increased, summed over all groups. Leadership transfers
    /// also increase a term, so they are included. `None` if the address of the admin API is
    /// unknown.
    pub terms: Option<u64>,
}

impl LeadershipChanges {
    /// Adds up the leadership changes of two time intervals.
    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            elections: self.elections + other.elections,
            terms: self.terms.zip(other.terms).map(|(a, b)| a + b),
        }
    }
}

/// The cluster's Raft leadership at one point in time: the term of each group (if known) and the
/// total number of elections so far.
#[derive(Debug)]
pub(super) struct LeadershipSnapshot {
    terms: Option<BTreeMap<u32, u64>>,
    elections: u64,
}

impl LeadershipSnapshot {
    /// Captures a snapshot from the given nodes, which must all be running.
    pub(super) async fn capture(
        nodes: &[ManifestNode],
        endpoints: &[ClientEndpoint],
    ) -> Result<Self> {
        let terms = match nodes.first().context("the cluster has no nodes")?.admin {
            Some(admin) => {
                let leaders = StatusSummary::fetch(admin).await?.leaders;
                Some(leaders.into_iter().map(|(group, _, term)| (group, term)).collect())
            }
            None => None,
        };
        let elections = MetricsSnapshot::capture(endpoints).await?.sum(ELECTIONS_METRIC) as u64;
        Ok(Self { terms, elections })
    }

    /// Returns the changes between this snapshot and the later snapshot `now`.
    pub(super) fn changes_until(&self, now: &Self) -> LeadershipChanges {
        let term_increase = |(group, term): (&u32, &u64), before: &BTreeMap<u32, u64>| {
            term.saturating_sub(before.get(group).copied().unwrap_or(*term))
        };
        let terms = match (&self.terms, &now.terms) {
            (Some(before), Some(now)) => {
                Some(now.iter().map(|term| term_increase(term, before)).sum())
            }
            _ => None,
        };
        LeadershipChanges { elections: now.elections.saturating_sub(self.elections), terms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn term_increases_are_summed_per_group() {
        let snapshot = |terms: Option<&[(u32, u64)]>, elections| LeadershipSnapshot {
            terms: terms.map(|terms| terms.iter().copied().collect()),
            elections,
        };
        let before = snapshot(Some(&[(0, 1), (1, 4)]), 2);
        // A snapshot omits Raft groups that have no leader. Group 2 is missing from the first
        // snapshot, so its earlier term is unknown. The sum of term increases must therefore ignore
        // group 2.
        let now = snapshot(Some(&[(0, 3), (1, 4), (2, 9)]), 5);
        let changes = before.changes_until(&now);
        assert_eq!(changes, LeadershipChanges { elections: 3, terms: Some(2) });
        let unknown = before.changes_until(&snapshot(None, 2));
        assert_eq!(unknown, LeadershipChanges { elections: 0, terms: None });
        assert_eq!(changes.merge(changes), LeadershipChanges { elections: 6, terms: Some(4) });
        assert_eq!(changes.merge(unknown).terms, None);
    }
}
