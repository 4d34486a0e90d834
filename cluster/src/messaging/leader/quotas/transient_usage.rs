//! Estimates each account's short-lived data that no ledger records. This module does no I/O.
//!
//! A message's deduplication entry outlives its acknowledgement, so a fast sender could fill a
//! small disk without waiting messages. The entries are too small to store an owner. Instead, each
//! leader remembers the fast senders whose messages it has admitted.
//!
//! The same applies to the uploaded content of a message whose outcome is unknown. It may stay on
//! disk until the hourly garbage collection, so the node that uploaded it remembers the sender.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;

use crate::machine::{Charge, LedgerAccount, Payer, UsageTotals};

/// Cost of one entry, in bytes: 56 in the state store and 56 in the snapshot.
const ENTRY_COST: u64 = 112;
/// Time over which a sender's rate is measured. It bounds the memory for slow senders.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of generations per window. An entry is forgotten up to one generation early.
const GENERATIONS: u32 = 8;

/// The usage of each account.
pub(super) type Totals = HashMap<LedgerAccount, UsageTotals>;

/// Adds `usage` to an account, and returns the account's new total.
pub(super) fn add_usage(
    totals: &mut Totals,
    account: LedgerAccount,
    usage: UsageTotals,
) -> UsageTotals {
    let total = totals.entry(account).or_default();
    *total = total.saturating_add(usage);
    *total
}

/// Subtracts `removed` from `totals`, and drops the accounts that become empty.
pub(super) fn subtract_totals(totals: &mut Totals, removed: &Totals) {
    for (account, usage) in removed {
        let Some(total) = totals.get_mut(account) else { continue };
        *total = total.saturating_sub(*usage);
        if total.is_empty() {
            totals.remove(account);
        }
    }
}

/// The deduplication entries and abandoned uploads that this node has caused.
#[derive(Default)]
pub(super) struct TransientUsage {
    sample: Totals,
    sampled_at: Option<Instant>,
    /// The start and the usage of each generation, oldest first.
    generations: VecDeque<(Instant, Totals)>,
    /// The sum of all generations.
    pub(super) totals: Totals,
}

impl TransientUsage {
    pub(super) fn count_message(&mut self, payer: Payer) {
        let charge = Charge::new(payer, ENTRY_COST);
        for account in charge.accounts() {
            add_usage(&mut self.sample, account, charge.usage());
        }
    }

    /// Counts an abandoned upload at once, because a single sample could fill a small disk.
    pub(super) fn count_upload(&mut self, charge: Charge) {
        let Some((_, generation)) = self.generations.back_mut() else { return };
        for account in charge.accounts() {
            add_usage(generation, account, charge.usage());
            add_usage(&mut self.totals, account, charge.usage());
        }
    }

    /// Forgets the entries that are older than `window`. Remembers the new entries of the accounts
    /// that use a reserve, or whose rate would amount to more than `negligible_bytes` per window.
    pub(super) fn advance(&mut self, now: Instant, window: Duration, negligible_bytes: u64) {
        if self.sampled_at.is_some_and(|sampled_at| now < sampled_at + SAMPLE_INTERVAL) {
            return;
        }
        self.sampled_at = Some(now);
        while let Some((_, expired)) =
            self.generations.pop_front_if(|(start, _)| now >= *start + window)
        {
            subtract_totals(&mut self.totals, &expired);
        }
        let current =
            self.generations.pop_back_if(|(start, _)| now < *start + window / GENERATIONS);
        let (start, mut generation) = current.unwrap_or_else(|| (now, Totals::new()));
        for (account, usage) in self.sample.drain() {
            if usage.reserve_bytes > 0 || usage.disk_bytes * window.as_secs() > negligible_bytes {
                add_usage(&mut generation, account, usage);
                add_usage(&mut self.totals, account, usage);
            }
        }
        self.generations.push_back((start, generation));
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::storage::{NetworkId, StorageOwner};

    use super::*;

    #[test]
    fn only_fast_senders_are_remembered_for_one_window() {
        let (mut usage, start, window) =
            (TransientUsage::default(), Instant::now(), Duration::from_secs(80));
        for second in 0..160 {
            for network in [1, 2, 2] {
                usage.count_message(StorageOwner::anonymous(NetworkId(network)).into());
            }
            usage.advance(start + second * SAMPLE_INTERVAL, window, 80 * ENTRY_COST);
        }
        let bytes = |id| {
            usage.totals.get(&LedgerAccount::network(NetworkId(id))).map(|total| total.disk_bytes)
        };
        assert_eq!([1, 2].map(bytes), [None, Some(2 * 80 * ENTRY_COST)]);
        usage.advance(start + 3 * window, window, 0);
        assert!(usage.totals.is_empty());
    }
}
