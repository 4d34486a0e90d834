//! Limits on the single-use packages that other devices may take from one device.
//!
//! Each claimer has its own rate limit. Identities are cheap, so the claimers that the device has
//! not approved also share an allowance. Membership in a common group is cheap too, because by
//! default anyone may add a device to a group. Members therefore share a second allowance, which
//! strangers cannot use up. The two allowances together are half of the stock.

use std::time::Duration;

use heliograph_cluster_api::{gcra::Gcra, model::DeviceId, storage::device_hash};
use serde::{Deserialize, Serialize};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Rate limit of one claimer. A device rarely adds the same device to more groups in a day.
const CLAIMER_RATE: Gcra = Gcra::new(4, DAY, 4);
/// Rate limit of each shared allowance, which publishing does not reset. It protects a device that
/// replaces every claimed package at once. The burst is the strangers' share of the largest stock.
const SHARED_RATE: Gcra = Gcra::new(34, DAY, 34);
/// Strangers may take 1 of this many packages. Most first invitations come from strangers, so they
/// get more than group members.
const STRANGER_DIVISOR: usize = 3;
/// Group members may take 1 of this many packages, which is the rest of half of the stock.
const MEMBER_DIVISOR: usize = 6;
/// Maximum number of claimers whose rate limits are remembered. The shared allowances let only
/// 136 claims pass in any day, so strangers cannot evict an entry.
const MAX_CLAIMERS: usize = 256;

/// The relation of a claimer to the device whose package it claims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    /// The device has approved the claimer as a contact.
    Approved,
    /// Both devices are members of the group that the claim names.
    Member,
    /// The device only accepts the claimer because it accepts all senders.
    Stranger,
}

/// The limit that refuses a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exhausted {
    /// A rate limit, which recovers with time.
    Rate,
    /// A share of the stock, which recovers only when the device adds packages.
    Share,
}

/// An allowance that many claimers share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Share {
    remaining: usize,
    /// The state of [`SHARED_RATE`].
    due_ms: u64,
}

impl Share {
    fn take(&mut self, now_ms: u64) -> Result<(), Exhausted> {
        let remaining = self.remaining.checked_sub(1).ok_or(Exhausted::Share)?;
        let due_ms =
            SHARED_RATE.acquire_stored(self.due_ms, now_ms).map_err(|_| Exhausted::Rate)?;
        *self = Self { remaining, due_ms };
        Ok(())
    }
}

/// The state of all limits for one device's packages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Allowances {
    strangers: Share,
    members: Share,
    /// The hash and the [`CLAIMER_RATE`] state of each recent claimer, least recent first.
    claimers: Vec<(u64, u64)>,
}

impl Allowances {
    /// Sets the shared allowances for a stock of `count` packages.
    pub(super) fn restock(&mut self, count: usize) {
        self.strangers.remaining = count.div_ceil(STRANGER_DIVISOR);
        self.members.remaining = count.div_ceil(MEMBER_DIVISOR);
    }

    /// Counts one package against the claimer's limits. Changes nothing if a limit refuses it.
    pub(super) fn take(
        &mut self,
        claimer: &DeviceId,
        relation: Relation,
        now_ms: u64,
    ) -> Result<(), Exhausted> {
        let claimer = device_hash(claimer.as_str());
        let entry = self.claimers.iter().find(|(other, _)| *other == claimer);
        let due_ms = entry.map_or(0, |(_, due_ms)| *due_ms);
        let due_ms = CLAIMER_RATE.acquire_stored(due_ms, now_ms).map_err(|_| Exhausted::Rate)?;
        match relation {
            Relation::Approved => {}
            Relation::Member => self.members.take(now_ms)?,
            Relation::Stranger => self.strangers.take(now_ms)?,
        }
        self.claimers.retain(|(other, due_ms)| *other != claimer && *due_ms > now_ms);
        if self.claimers.len() == MAX_CLAIMERS {
            self.claimers.remove(0);
        }
        self.claimers.push((claimer, due_ms));
        Ok(())
    }
}
