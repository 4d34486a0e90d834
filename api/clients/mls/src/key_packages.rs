//! The private keys of this device's published key packages.

use serde::{Deserialize, Serialize};

use crate::{
    bytes::Bytes,
    error::Error,
    identity::{DeviceKey, Identity},
    relay::Stock,
    session::{NewPackage, SealedWelcome, Values},
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// The number of single-use packages that the device keeps on the relay.
pub(crate) const STOCK: usize = 32;
/// Without a notice from the relay, the device publishes more packages below this number.
pub(crate) const LOW_STOCK: usize = STOCK / 2;
/// All packages are replaced at this interval, which limits what a stolen last-resort key opens.
const ROTATION_INTERVAL_MS: u64 = 30 * DAY_MS;
/// A replaced package may still be named by a Welcome, which the relay keeps for 30 days by default.
const RETENTION_MS: u64 = 31 * DAY_MS;
/// Claims that never lead to a Welcome leave unused keys behind. This bounds them to about 500 KB.
const MAX_PACKAGES: usize = 320;

#[derive(Serialize, Deserialize)]
pub(crate) struct Package {
    pub(crate) reference: Bytes,
    pub(crate) secrets: Values,
    pub(crate) is_last_resort: bool,
    replaced_at_ms: Option<u64>,
}

/// The packages to publish. A last-resort package means that they replace all earlier packages.
pub(crate) struct Restock {
    pub(crate) single_use: Vec<Bytes>,
    pub(crate) last_resort: Option<Bytes>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct KeyPackages {
    /// The packages in the order of their creation.
    packages: Vec<Package>,
    /// The time at which the relay last confirmed a complete replacement.
    pub(crate) rotated_at_ms: Option<u64>,
}

impl KeyPackages {
    pub(crate) fn find(&self, welcome: &SealedWelcome) -> Option<&Package> {
        self.packages.iter().find(|package| welcome.is_for(&package.reference))
    }

    /// Deletes the keys of a single-use package. Returns `true` if they were still stored.
    pub(crate) fn consume(&mut self, reference: &Bytes) -> bool {
        self.remove(|package| package.reference == *reference && !package.is_last_resort)
    }

    /// Deletes the keys that no Welcome can need any more. Returns `true` if there were any.
    pub(crate) fn expire(&mut self, now_ms: u64) -> bool {
        self.remove(|package| package.replaced_at_ms.is_some_and(|at| now_ms > at + RETENTION_MS))
    }

    /// Creates the packages that the relay lacks, if it has fewer than `minimum`.
    pub(crate) fn restock(
        &mut self,
        (stock, minimum): (&Stock, usize),
        (key, identity): (&DeviceKey, &Identity),
        now_ms: u64,
    ) -> Result<Option<Restock>, Error> {
        let is_current = self.rotated_at_ms.is_some_and(|at| now_ms < at + ROTATION_INTERVAL_MS);
        let must_rotate = !is_current || !stock.has_last_resort;
        if !must_rotate && stock.single_use >= minimum.min(STOCK) {
            return Ok(None);
        }
        if must_rotate {
            self.rotated_at_ms = None;
            for package in &mut self.packages {
                package.replaced_at_ms.get_or_insert(now_ms);
            }
        }
        let mut generate = |is_last_resort| {
            let NewPackage { public, reference, secrets } = NewPackage::generate(key, identity)?;
            self.packages.push(Package {
                reference,
                secrets,
                is_last_resort,
                replaced_at_ms: None,
            });
            Ok::<_, Error>(public)
        };
        let missing = if must_rotate { STOCK } else { STOCK - stock.single_use };
        let single_use = (0..missing).map(|_| generate(false)).collect::<Result<_, _>>()?;
        let last_resort = must_rotate.then(|| generate(true)).transpose()?;
        let mut excess = self.packages.len().saturating_sub(MAX_PACKAGES);
        self.packages.retain(|package| {
            let is_published = package.is_last_resort && package.replaced_at_ms.is_none();
            let is_evicted = excess > 0 && !is_published;
            excess -= usize::from(is_evicted);
            !is_evicted
        });
        Ok(Some(Restock { single_use, last_resort }))
    }

    fn remove(&mut self, is_removed: impl Fn(&Package) -> bool) -> bool {
        self.packages.extract_if(.., |package| is_removed(package)).count() > 0
    }
}
