//! The private keys of this device's published key packages.
//!
//! **Invariant:** at most one batch of packages is unconfirmed, and only its confirmation replaces
//! or evicts keys. Failed uploads therefore cost no key that a Welcome needs.

use serde::{Deserialize, Serialize};

use crate::{
    bytes::Bytes,
    error::Error,
    identity::{DeviceKey, Identity},
    relay::Stock,
    session::{MAX_PACKAGE_AGE_SECS, NewPackage, SealedWelcome, Values},
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// The number of single-use packages that the device keeps on the relay.
pub(crate) const STOCK: usize = 32;
/// Without a notice from the relay, the device publishes more packages below this number.
pub(crate) const LOW_STOCK: usize = STOCK / 2;
/// All packages are replaced at this interval, which limits what a stolen last-resort key opens.
const ROTATION_INTERVAL_MS: u64 = 7 * DAY_MS;
/// Any member and the relay can make a device doubt its packages. That causes a new last-resort
/// package only this often, because its key must be kept.
const MIN_ROTATION_INTERVAL_MS: u64 = 60 * 60 * 1000;
/// A replaced package may still be named by a Welcome, which the relay keeps for 30 days by default.
const RETENTION_MS: u64 = 31 * DAY_MS;
/// Members see the packages that a commit adds, and can use them in another group. A used package
/// therefore stays this long, in which the device learns of the groups that have invited it. A
/// longer time would delay forward secrecy further.
const USED_RETENTION_MS: u64 = DAY_MS;
/// Claims that never lead to a Welcome leave unused keys behind. This bounds the single-use keys to
/// about 500 KB. Last-resort keys stay until they expire, because open invitations depend on them.
const MAX_SINGLE_USE_PACKAGES: usize = 320;

#[derive(Serialize, Deserialize)]
pub(crate) struct Package {
    pub(crate) reference: Bytes,
    pub(crate) secrets: Values,
    pub(crate) is_last_resort: bool,
    /// The time after which no device adds the package. The relay cannot postpone it.
    used_until_ms: u64,
    /// The time at which this device first joined a group with the single-use package.
    joined_at_ms: Option<u64>,
    /// Whether the relay has confirmed the package's batch.
    is_confirmed: bool,
    /// Whether the relay has discarded the single-use package without handing it out.
    is_unclaimed: bool,
}

/// The packages to publish. A last-resort package means that they replace all earlier packages.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Batch {
    pub(crate) single_use: Vec<Bytes>,
    pub(crate) last_resort: Option<Bytes>,
    created_at_ms: u64,
    /// The number of earlier single-use packages that the relay still had at every attempt.
    unclaimed: usize,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct KeyPackages {
    /// The packages in the order of their eviction: the unclaimed ones, then the oldest.
    packages: Vec<Package>,
    /// The latest last-resort package, and the time of its creation.
    last_resort: Option<(Bytes, u64)>,
    /// The creation time of the last complete replacement that the relay has confirmed.
    rotated_at_ms: Option<u64>,
    /// The batch to upload until the relay confirms it. The relay never stores a package twice.
    pub(crate) unconfirmed: Option<Batch>,
}

impl KeyPackages {
    pub(crate) fn find(&self, welcome: &SealedWelcome) -> Option<&Package> {
        self.packages.iter().find(|package| welcome.is_for(&package.reference))
    }

    /// Makes the next [`restock`](Self::restock) replace all packages, unless they are very new.
    /// Returns `true` if that is a change.
    pub(crate) fn require_rotation(&mut self, now_ms: u64) -> bool {
        self.rotated_at_ms.take_if(|at| now_ms >= *at + MIN_ROTATION_INTERVAL_MS).is_some()
    }

    /// Records that this device has joined a group with a package.
    pub(crate) fn mark_used(&mut self, reference: &Bytes, now_ms: u64) {
        let package = self.packages.iter_mut().find(|package| package.reference == *reference);
        if let Some(package) = package.filter(|package| !package.is_last_resort) {
            package.joined_at_ms.get_or_insert(now_ms);
        }
    }

    /// Deletes the keys that no Welcome can need any more. Returns `true` if there were any.
    pub(crate) fn expire(&mut self, now_ms: u64) -> bool {
        let is_expired = |package: &mut Package| {
            let is_spent = package.joined_at_ms.is_some_and(|at| now_ms >= at + USED_RETENTION_MS);
            is_spent || now_ms > package.used_until_ms + RETENTION_MS
        };
        self.packages.extract_if(.., is_expired).count() > 0
    }

    /// Returns the unconfirmed batch, or else creates the packages that the relay lacks, if it has
    /// fewer than `minimum`.
    pub(crate) fn restock(
        &mut self,
        (stock, minimum): (&Stock, usize),
        (key, identity): (&DeviceKey, Identity),
        now_ms: u64,
    ) -> Result<Option<Batch>, Error> {
        let is_current = self.rotated_at_ms.is_some_and(|at| now_ms < at + ROTATION_INTERVAL_MS);
        let must_rotate = !is_current || !stock.has_last_resort;
        let mut generate = |is_last_resort| {
            let NewPackage { public, reference, secrets } =
                NewPackage::generate(key, identity, now_ms)?;
            self.packages.push(Package {
                reference,
                secrets,
                is_last_resort,
                used_until_ms: now_ms + MAX_PACKAGE_AGE_SECS * 1000,
                joined_at_ms: None,
                is_confirmed: false,
                is_unclaimed: false,
            });
            Ok::<_, Error>(public)
        };
        if self.unconfirmed.is_none() && (must_rotate || stock.single_use < minimum.min(STOCK)) {
            let (missing, unclaimed) =
                if must_rotate { (STOCK, stock.single_use) } else { (STOCK - stock.single_use, 0) };
            let single_use = (0..missing).map(|_| generate(false)).collect::<Result<_, _>>()?;
            self.unconfirmed =
                Some(Batch { single_use, last_resort: None, created_at_ms: now_ms, unclaimed });
        }
        let Some(batch) = &mut self.unconfirmed else { return Ok(None) };
        batch.unclaimed = batch.unclaimed.min(stock.single_use);
        // An earlier batch becomes a replacement too, so that a full quota delays no rotation.
        if must_rotate && batch.last_resort.is_none() {
            self.last_resort.take_if(|(_, at)| now_ms.abs_diff(*at) >= MIN_ROTATION_INTERVAL_MS);
            if self.last_resort.is_none() {
                self.last_resort = Some((generate(true)?, now_ms));
            }
            batch.last_resort = self.last_resort.clone().map(|(public, _)| public);
        }
        Ok(Some(batch.clone()))
    }

    /// Records that the relay has accepted the unconfirmed batch, and then had `stock`.
    pub(crate) fn confirm(&mut self, stock: &Stock, now_ms: u64) {
        if let Some(batch) = self.unconfirmed.take().filter(|batch| batch.last_resort.is_some()) {
            self.rotated_at_ms = Some(batch.created_at_ms);
            let (old, new): (Vec<_>, Vec<_>) =
                self.packages.iter_mut().partition(|package| package.is_confirmed);
            let has_last_resort = new.iter().any(|package| package.is_last_resort);
            // A full quota makes the relay store only the last-resort package.
            for package in new {
                package.is_unclaimed = stock.single_use == 0 && !package.is_last_resort;
            }
            // The relay hands out the oldest first. Evicting the rest first keeps forced rotations
            // from displacing the keys that a Welcome needs.
            let mut unclaimed = batch.unclaimed;
            for package in old.into_iter().rev() {
                if !package.is_last_resort || has_last_resort {
                    package.used_until_ms = package.used_until_ms.min(now_ms);
                }
                if !package.is_last_resort && unclaimed > 0 {
                    package.is_unclaimed = true;
                    unclaimed -= 1;
                }
            }
            self.packages.sort_by_key(|package| !package.is_unclaimed);
        }
        self.packages.iter_mut().for_each(|package| package.is_confirmed = true);
        let count = self.packages.iter().filter(|package| !package.is_last_resort).count();
        let evicted = self.packages.extract_if(.., |package| !package.is_last_resort);
        evicted.take(count.saturating_sub(MAX_SINGLE_USE_PACKAGES)).for_each(drop);
    }
}
