//! Whom there is no room for while the disks fill up: new devices first, and what is largest. What was accepted stays. Pure.

use crate::model::CONTENT_BYTES_MAX;

/// From so many hundredths on, refusals begin.
const FULL_PERCENT: u64 = 80;
/// What always passes until the disk is short: a text, or a call's beginning. Newcomers have half of their room for it
/// alone: the files of one of them silence no other.
const SMALL_BYTES: u64 = 4 * 1024;

/// What a leader goes by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pressure {
    /// The largest that those may store who registered within a day; `None` for nothing.
    pub(super) newcomers_max: Option<u64>,
    /// The largest content that is taken, and the largest file.
    pub(super) bytes_max: u64,
}

/// Nothing is refused.
pub(super) const NONE: Pressure = Pressure { newcomers_max: Some(u64::MAX), bytes_max: u64::MAX };

/// Returns how full a disk is, in percent. Returns `None` if its size is unknown, or if a `share` of
/// 100 turns off the limits that depend on disk usage.
pub(super) fn used_percent((free, total): (u64, u64), share: u8) -> Option<u8> {
    let free_percent = (u128::from(free.min(total)) * 100).checked_div(total.into())?;
    u8::try_from(100 - free_percent).ok().filter(|_| share < 100)
}

impl Pressure {
    /// That of a cluster whose disks are as this one, `free` of `total` bytes, and hold everything on one of `parts` of them:
    /// newcomers, who have `newcomers` bytes, may fill `share` hundredths of all. 100 bounds nothing.
    pub(super) fn of((free, total): (u64, u64), parts: u64, newcomers: u64, share: u8) -> Self {
        let Some(used) = used_percent((free, total), share).map(u64::from) else { return NONE };
        let room = (total / 100).saturating_mul(share.into()).saturating_mul(parts);
        let bytes_max = match used {
            0..FULL_PERCENT => NONE.bytes_max,
            _ => CONTENT_BYTES_MAX as u64 * (100 - used) / (100 - FULL_PERCENT),
        };
        let newcomers_max = match newcomers {
            _ if used >= FULL_PERCENT || newcomers >= room => None,
            _ if newcomers >= room / 2 => Some(SMALL_BYTES),
            _ => NONE.newcomers_max,
        };
        Self { newcomers_max, bytes_max: bytes_max.max(SMALL_BYTES) }
    }

    /// Whether it lets this pass.
    pub(super) fn admits(self, is_newcomer: bool, bytes: u64) -> bool {
        let is_admitted = !is_newcomer || self.newcomers_max.is_some_and(|most| bytes <= most);
        is_admitted && bytes <= self.bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn newcomers_and_what_is_largest_go_first() {
        let of = |free: u64, newcomers| Pressure::of((free * GIB, 100 * GIB), 2, newcomers, 10);
        assert_eq!(of(90, 0), NONE);
        let used = |free: u64, share| used_percent((free * GIB, 100 * GIB), share);
        assert_eq!([used(41, 10), used(40, 10), used(40, 100)], [Some(59), Some(60), None]);
        assert_eq!(of(21, 9 * GIB), NONE, "half a tenth of two disks");
        for newcomers in [10 * GIB, 19 * GIB] {
            let texts = of(21, newcomers);
            assert!(texts.admits(true, SMALL_BYTES) && !texts.admits(true, SMALL_BYTES + 1));
            assert!(texts.admits(false, GIB));
        }
        assert_eq!(of(90, 20 * GIB), Pressure { newcomers_max: None, ..NONE });
        assert!(of(90, 20 * GIB).admits(false, GIB) && !of(20, 0).admits(false, GIB), "a file");
        let full = of(19, 0);
        assert!(!full.admits(true, 1) && full.admits(false, 900_000));
        assert!(!full.admits(false, 1 << 20));
        assert!(of(10, 0).admits(false, 1 << 19) && !of(10, 0).admits(false, (1 << 19) + 1));
        assert!(of(0, 0).admits(false, SMALL_BYTES), "what stops that is the disk's own bound");
    }

    #[test]
    fn where_nobody_knows_nothing_is_refused() {
        assert_eq!(Pressure::of((0, 0), 1, GIB, 10), NONE);
        assert_eq!(Pressure::of((0, GIB), 1, GIB, 100), NONE);
        assert_eq!(Pressure::of((5, 7), 1, GIB, 10).newcomers_max, None, "a tiny one");
    }
}
