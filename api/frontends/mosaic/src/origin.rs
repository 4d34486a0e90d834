//! The network and the time by which operators select the data of throwaway keys.
//!
//! Any client can submit another user's records and blobs. An attacker must not be able to get such
//! data pruned with its own, so a later submission can only remove an origin from a selection.

use std::time::Duration;

use heliograph_cluster_api::{
    entities::{Deletion, Transaction, TxnError, impl_row},
    storage::NetworkId,
};
use serde::{Deserialize, Serialize};

/// The source of all records of one author, of one owner's uploads of a blob, or of a block.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// The network or IPv6 provider of all submissions, or `None` if there is no such one.
    pub(crate) network: Option<NetworkId>,
    /// The time of the first submission, in milliseconds since the Unix epoch.
    pub(crate) first_seen_ms: u64,
}
impl_row!(Origin, Client);

/// An operator's conditions for an [`Origin`].
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct OriginFilter {
    pub(crate) network: Option<NetworkId>,
    pub(crate) first_seen_within: Option<Duration>,
}

impl Origin {
    /// Returns the origin of the submission that `txn` stores.
    pub(crate) fn new(txn: &mut Transaction<'_>) -> Result<Self, TxnError> {
        // Withdrawals have the dates of clients, so the time must include unconfirmed downtime.
        let first_seen_ms = txn.latest_date()?;
        Ok(Self { network: txn.owner().map(|owner| owner.network), first_seen_ms })
    }

    /// Returns this origin after the further submission that `txn` handles.
    pub(crate) fn updated(self, txn: &Transaction<'_>) -> Self {
        let network = self.network.zip(txn.owner()).and_then(|(network, owner)| {
            let candidates = [Some(network), network.provider()];
            candidates.into_iter().flatten().find(|candidate| candidate.contains(owner.network))
        });
        Self { network, ..self }
    }
}

impl OriginFilter {
    /// Returns the conditions of a prune. Returns `None` for other deletions, which select devices.
    pub(crate) fn from_deletion(deletion: &Deletion) -> Option<Self> {
        let Deletion::Prune { network, first_seen_within } = *deletion else { return None };
        Some(Self { network: Some(network), first_seen_within })
    }

    /// Returns `true` if there is an origin and it fails a condition.
    pub(crate) fn excludes(self, origin: Option<Origin>, now_ms: u64) -> bool {
        origin.is_some_and(|Origin { network, first_seen_ms }| {
            // A date far in the future came from a wrong clock, and does not make a user new.
            let age = Duration::from_millis(now_ms.abs_diff(first_seen_ms));
            self.network.is_some_and(|own| network.is_none_or(|network| !own.contains(network)))
                || self.first_seen_within.is_some_and(|max_age| age > max_age)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_first_seen_under_a_wrong_clock_is_not_new() {
        let first_seen_within = Some(Duration::from_secs(10));
        let filter = OriginFilter { network: None, first_seen_within };
        let is_excluded =
            |first_seen_ms| filter.excludes(Some(Origin { network: None, first_seen_ms }), 60_000);
        assert_eq!([0, 59_000, 61_000, 120_000].map(is_excluded), [true, false, false, true]);
    }
}
