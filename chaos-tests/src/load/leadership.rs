//! Who leads, and what changes in it: under load nobody is to be given up who lives.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::{
    cluster::{NodeInfo, StatusSummary, metric_sum},
    wire::ClientEndpoint,
};

/// Elections that nodes began after they had given a peer up.
const ELECTIONS_METRIC: &str = "heliograph_cluster_elections_total";
/// How long a node may take to tell its metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);

/// What changed in who leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LeadershipChanges {
    /// Elections begun by nodes after they had given a peer up: false ones, where none had died.
    pub elections: u64,
    /// By how much the groups' terms rose together, hand-overs too; unknown where the operators'
    /// port is.
    pub terms: Option<u64>,
}

impl LeadershipChanges {
    /// Both together.
    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            elections: self.elections + other.elections,
            terms: self.terms.zip(other.terms).map(|(a, b)| a + b),
        }
    }
}

/// Who leads now: the term of each group where that is known, and elections so far.
#[derive(Debug)]
pub(super) struct LeadershipSnapshot {
    terms: Option<BTreeMap<u32, u64>>,
    elections: u64,
}

impl LeadershipSnapshot {
    /// Of these nodes, which all run.
    pub(super) async fn capture(nodes: &[NodeInfo], endpoints: &[ClientEndpoint]) -> Result<Self> {
        let terms = match nodes.first().context("a cluster has a node")?.admin {
            Some(admin) => {
                let leaders = StatusSummary::fetch(admin).await?.leaders;
                Some(leaders.into_iter().map(|(group, _, term)| (group, term)).collect())
            }
            None => None,
        };
        let mut elections = 0;
        for endpoint in endpoints {
            let reply = endpoint.rest_client(None).get("/metrics", METRICS_TIMEOUT).await?;
            let text = reply.body.as_str().context("metrics are text")?;
            // Not there until there was one.
            elections += metric_sum(text, ELECTIONS_METRIC).unwrap_or(0.0) as u64;
        }
        Ok(Self { terms, elections })
    }

    /// What has changed until `now`.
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
        // A group without a leader is not told; one that has one again counts from then on.
        let now = snapshot(Some(&[(0, 3), (1, 4), (2, 9)]), 5);
        let changes = before.changes_until(&now);
        assert_eq!(changes, LeadershipChanges { elections: 3, terms: Some(2) });
        let unknown = before.changes_until(&snapshot(None, 2));
        assert_eq!(unknown, LeadershipChanges { elections: 0, terms: None });
        assert_eq!(changes.merge(changes), LeadershipChanges { elections: 6, terms: Some(4) });
        assert_eq!(changes.merge(unknown).terms, None);
    }
}
