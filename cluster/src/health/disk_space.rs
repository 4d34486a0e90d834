//! Decides which writes fit on this node's disk (`docs/design/storage.md#full-disks`).
//!
//! The disk is measured periodically. Between two measurements, writers account for their bytes and
//! inodes here, so the limits hold at any write rate. As the disk fills, writers stop in this order:
//!
//! 1. Uploads of blobs.
//! 2. Commands that add data. The node is then *low on space*.
//! 3. Blob repair, and replication for groups that have a majority without this node.
//! 4. Snapshots, checkpoints and key rotation.
//! 5. The Raft log.
//!
//! The first three also leave the space that stored data will need later. This module does no I/O.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::admin::DiskUsage;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Disk space that one byte of a log entry may need: in the log, in the state store, in a snapshot
/// and in the snapshot's replacement.
const ENTRY_COPIES: u64 = 4;
/// The block size of common file systems. A file needs up to one block more than its content.
const BLOCK_BYTES: u64 = 4096;
/// Inodes that only the log may use. A segment needs two, and startup needs a few more.
const LOG_INODES: u64 = 16;
/// Range of the number of inodes that clients must leave free, which is 1/16 of all inodes. Half of
/// a small disk holds 256 segments and value files, and 4,096 such files hold over 100 GiB.
const MIN_FREE_INODES: (u64, u64) = (256, 4096);
/// Time for which a refused write is reported. It covers the usual interval between two scrapes.
const REFUSAL_REPORT_TIME: Duration = Duration::from_secs(30);
/// Time for which a blocked replica keeps the node low on space. It covers three of its retries.
const BLOCKED_TIME: Duration = Duration::from_secs(15);

/// The purpose of a write, which decides how much space the write must leave free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// A blob chunk from a client, or the copy of a shard for a split.
    Bulk,
    /// A copy of data that a majority of the replicas already stores.
    Repair,
    /// A snapshot, a checkpoint or a step of key rotation.
    Maintenance,
}

/// The configured amounts of space that a node keeps free.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reserves {
    /// Bytes that commands which add data must leave free.
    pub(crate) min_free_bytes: u64,
    /// Size of a log segment, which the log allocates at once.
    pub(crate) segment_bytes: u64,
}

/// The sizes of one local replica, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaSize {
    /// The rows at the last checkpoint.
    pub(crate) rows: u64,
    /// The changes that are only in the log and in memory.
    pub(crate) pending: u64,
    /// The current snapshot.
    pub(crate) snapshot: u64,
}

/// Amounts of disk space that a measurement may not include.
#[derive(Clone, Copy, Debug, Default, derive_more::AddAssign, derive_more::SubAssign)]
pub(crate) struct Writes {
    bytes: u64,
    /// The bytes that these writes take from clients, now or later.
    client_bytes: u64,
    inodes: u64,
}

/// The accounts of this node's disk space. Every write fits until the disk has been measured.
#[derive(Debug, Default)]
pub(crate) struct DiskSpace(Mutex<Accounts>);

#[derive(Debug, Default)]
struct Accounts {
    disk: Option<DiskUsage>,
    reserves: Reserves,
    /// The space that the stored data will need later.
    maintenance_bytes: u64,
    replicas: u64,
    reserved: Writes,
    /// The writes that finished after the last measurement began.
    finished: Writes,
    is_low: bool,
    refused_at: Option<Instant>,
    blocked_at: Option<Instant>,
}

impl Accounts {
    fn free_bytes(&self) -> u64 {
        let free = self.disk.map_or(u64::MAX, |disk| disk.free_bytes);
        free.saturating_sub(self.reserved.bytes + self.finished.bytes)
    }

    /// Returns the free bytes that stored data will not need later.
    fn spare_bytes(&self) -> u64 {
        let free = self.disk.map_or(u64::MAX, |disk| disk.free_bytes);
        let unmeasured = self.reserved.client_bytes + self.finished.client_bytes;
        free.saturating_sub(self.maintenance_bytes + unmeasured)
    }

    fn available_bytes(&self) -> u64 {
        self.spare_bytes().saturating_sub(self.reserves.min_free_bytes)
    }

    fn free_inodes(&self) -> u64 {
        let limited = self.disk.filter(|disk| disk.total_inodes > 0);
        let free = limited.map_or(u64::MAX, |disk| disk.free_inodes);
        free.saturating_sub(self.reserved.inodes + self.finished.inodes)
    }

    fn min_free_inodes(&self) -> u64 {
        let total = self.disk.map_or(0, |disk| disk.total_inodes);
        (total / 16).clamp(MIN_FREE_INODES.0, MIN_FREE_INODES.1)
    }

    fn fits(&self, kind: WriteKind, bytes: u64) -> bool {
        let (min_bytes, min_inodes) = (self.reserves.min_free_bytes, self.min_free_inodes());
        let (free_bytes, keep_bytes, keep_inodes) = match kind {
            WriteKind::Bulk => (self.spare_bytes(), min_bytes + min_bytes / 2, 3 * min_inodes),
            WriteKind::Repair => (self.spare_bytes(), min_bytes / 2, 2 * min_inodes),
            WriteKind::Maintenance => {
                (self.free_bytes(), 2 * self.reserves.segment_bytes, LOG_INODES)
            }
        };
        free_bytes >= keep_bytes.saturating_add(bytes) && self.free_inodes() > keep_inodes
    }
}

impl DiskSpace {
    /// Returns the writes that a measurement will include if it begins now.
    pub(crate) fn begin_measurement(&self) -> Writes {
        self.0.lock().finished
    }

    /// Records a measurement. `included` is the result of [`Self::begin_measurement`].
    pub(crate) fn finish_measurement(
        &self,
        included: Writes,
        disk: DiskUsage,
        replicas: &[ReplicaSize],
        mut reserves: Reserves,
    ) {
        // With a lower minimum, the writers would not stop in the intended order.
        reserves.min_free_bytes = reserves.min_free_bytes.max(4 * reserves.segment_bytes);
        let mut accounts = self.0.lock();
        accounts.finished -= included;
        accounts.disk = Some(disk);
        accounts.reserves = reserves;
        accounts.maintenance_bytes = maintenance_bytes(replicas);
        accounts.replicas = replicas.len() as u64;
        // Leaving the low state takes 10% more, so that leaderships do not move back and forth.
        let threshold = |min: u64| if accounts.is_low { min + min / 10 } else { min };
        let is_low = accounts.spare_bytes() < threshold(reserves.min_free_bytes)
            || accounts.free_inodes() < threshold(accounts.min_free_inodes())
            || accounts.blocked_at.is_some_and(|at| at.elapsed() < BLOCKED_TIME);
        accounts.is_low = is_low;
    }

    /// Returns the bytes that clients can still fill and the node's capacity, or zeros if unknown.
    /// If a smaller share of the inodes is left, the first value is that share of the capacity.
    ///
    /// The capacity is the size of the node's files plus the free space. The files of other programs
    /// therefore only make it smaller, and do not count as usage.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let accounts = self.0.lock();
        let Some(disk) = accounts.disk else { return (0, 0) };
        let foreign_bytes =
            disk.foreign_bytes.min(disk.total_bytes.saturating_sub(disk.free_bytes));
        let capacity = disk.total_bytes - foreign_bytes;
        let inodes = accounts.free_inodes().saturating_sub(accounts.min_free_inodes());
        let inode_share = (u128::from(inodes) * u128::from(capacity))
            .checked_div(disk.total_inodes.saturating_sub(disk.foreign_inodes).into());
        let inode_bytes = inode_share.and_then(|bytes| u64::try_from(bytes).ok());
        (accounts.available_bytes().min(inode_bytes.unwrap_or(u64::MAX)), capacity)
    }

    /// Returns `true` if the last measurement left no bytes or no inodes for clients, or found a
    /// blocked replica.
    pub(crate) fn is_low(&self) -> bool {
        self.0.lock().is_low
    }

    /// Returns how much obsolete data the log and the state store should each keep at most. The
    /// limit shrinks as the disk fills, so that such data makes room before clients are refused.
    pub(crate) fn max_garbage_bytes(&self) -> u64 {
        self.0.lock().available_bytes() / 8
    }

    /// Returns how many bytes of new data the next log entry of a shard may carry. The result is
    /// small enough for all local shards to receive such an entry at once.
    pub(crate) fn max_entry_bytes(&self) -> u64 {
        let accounts = self.0.lock();
        let available = if accounts.is_low { 0 } else { accounts.available_bytes() };
        available / (ENTRY_COPIES * accounts.replicas.max(1))
    }

    /// Returns `true` if a follower may append entries of this size to its log. A follower that its
    /// group does not need stops early, so that it can still write snapshots and restart.
    pub(crate) fn can_follow(&self, bytes: u64, is_needed: bool) -> bool {
        let accounts = self.0.lock();
        let has_spare = accounts.spare_bytes() >= accounts.reserves.min_free_bytes / 4
            && accounts.free_inodes() >= accounts.min_free_inodes() / 4;
        (is_needed || has_spare) && accounts.free_bytes() >= accounts.reserves.segment_bytes + bytes
    }

    /// Accounts for entries that are appended to the log.
    pub(crate) fn record_entries(&self, bytes: u64) {
        self.0.lock().finished += Writes { bytes, client_bytes: ENTRY_COPIES * bytes, inodes: 0 };
    }

    /// Returns `true` if a file of this size fits now.
    pub(crate) fn fits(&self, kind: WriteKind, bytes: u64) -> bool {
        self.0.lock().fits(kind, bytes.saturating_add(BLOCK_BYTES))
    }

    /// Returns `true` if a maintenance write may fit once other writes have replaced their files.
    pub(crate) fn may_fit_soon(&self, bytes: u64) -> bool {
        let accounts = self.0.lock();
        let unmeasured = accounts.reserved.bytes + accounts.finished.bytes;
        accounts.fits(WriteKind::Maintenance, (bytes + BLOCK_BYTES).saturating_sub(unmeasured))
    }

    /// Reserves space for one file. If it does not fit, records a refusal and returns `None`.
    pub(crate) fn reserve(self: &Arc<Self>, kind: WriteKind, bytes: u64) -> Option<Reservation> {
        let bytes = bytes.saturating_add(BLOCK_BYTES);
        let mut accounts = self.0.lock();
        if !accounts.fits(kind, bytes) {
            accounts.refused_at = Some(Instant::now());
            return None;
        }
        // The space for maintenance is already withheld from clients.
        let client_bytes = if kind == WriteKind::Maintenance { 0 } else { bytes };
        let writes = Writes { bytes, client_bytes, inodes: 1 };
        accounts.reserved += writes;
        Some(Reservation { space: Arc::clone(self), writes })
    }

    /// Records that a write was refused for lack of space, which raises the `disk-space` alarm.
    pub(crate) fn record_refusal(&self) {
        self.0.lock().refused_at = Some(Instant::now());
    }

    /// Records that a replica cannot apply its log for lack of space. The node then counts as low
    /// on space, so that it gives up its leaderships.
    pub(crate) fn record_blocked_replica(&self) {
        self.0.lock().blocked_at = Some(Instant::now());
    }

    /// Describes the effect of the current lack of space. Returns `None` if nothing is refused.
    pub(crate) fn shortage(&self) -> Option<&'static str> {
        let accounts = self.0.lock();
        if accounts.is_low {
            Some("The node rejects all new data.")
        } else if !accounts.fits(WriteKind::Bulk, BLOCK_BYTES) {
            Some("The node rejects files and large messages.")
        } else {
            let recent = accounts.refused_at.filter(|at| at.elapsed() < REFUSAL_REPORT_TIME);
            recent.map(|_| "The node has recently rejected or postponed writes for lack of space.")
        }
    }
}

/// Space for a write in progress. Once dropped, it counts as used until the next measurement.
#[derive(Debug)]
#[must_use]
pub(crate) struct Reservation {
    space: Arc<DiskSpace>,
    writes: Writes,
}

impl Reservation {
    /// Returns the space immediately, because the write has only replaced data of the same size.
    pub(crate) fn release(mut self) {
        self.space.0.lock().reserved -= std::mem::take(&mut self.writes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut accounts = self.space.0.lock();
        accounts.reserved -= self.writes;
        accounts.finished += self.writes;
    }
}

/// Returns the additional disk space that these replicas will need without receiving new data.
fn maintenance_bytes(replicas: &[ReplicaSize]) -> u64 {
    let next_snapshot = |replica: &ReplicaSize| replica.rows + replica.pending;
    let growth = replicas.iter().map(|replica| {
        let bytes = next_snapshot(replica);
        // Compaction waits until the garbage is 1/4 of the rows in the state store, and 1/16 in the
        // log. Together, that is less than 1/3.
        replica.pending + bytes.saturating_sub(replica.snapshot) + bytes / 3
    });
    // A snapshot is deleted only after its replacement is complete.
    growth.sum::<u64>() + replicas.iter().map(next_snapshot).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const RESERVES: Reserves = Reserves { min_free_bytes: 32 * MIB, segment_bytes: 2 * MIB };

    fn disk(free_mib: u64, free_inodes: u64) -> DiskUsage {
        let (free_bytes, total_bytes) = (free_mib * MIB, 256 * MIB);
        DiskUsage {
            free_bytes,
            total_bytes,
            free_inodes,
            total_inodes: 4096,
            ..DiskUsage::default()
        }
    }

    fn measured(disk: DiskUsage, replicas: &[ReplicaSize]) -> Arc<DiskSpace> {
        let space = Arc::<DiskSpace>::default();
        space.finish_measurement(Writes::default(), disk, replicas, RESERVES);
        space
    }

    #[test]
    fn uploads_between_two_measurements_leave_room_for_messages() {
        for (chunk_bytes, expected) in [(1, 4096 - 3 * 256), (MIB - BLOCK_BYTES, 256 - 48)] {
            let space = measured(disk(256, 4096), &[]);
            assert_eq!(space.shortage(), None);
            let stored = (0..5000).filter_map(|_| space.reserve(WriteKind::Bulk, chunk_bytes));
            assert_eq!(stored.count(), expected);
            assert!(space.max_entry_bytes() > 0 && space.fits(WriteKind::Repair, MIB));
            assert!(space.shortage().is_some() && space.usage().0 <= 32 * MIB);
        }
    }

    #[test]
    fn write_that_overlaps_measurement_stays_counted() {
        let space = measured(disk(100, 4096), &[]);
        let reserve = |mib| space.reserve(WriteKind::Bulk, mib * MIB - BLOCK_BYTES).unwrap();
        drop(reserve(1));
        let included = space.begin_measurement();
        drop(reserve(2));
        let _in_progress = reserve(4);
        space.finish_measurement(included, disk(99, 4095), &[], RESERVES);
        assert_eq!(space.usage().0, (99 - 2 - 4 - 32) * MIB);
    }

    #[test]
    fn clients_stop_while_next_snapshot_still_fits() {
        let replica = ReplicaSize { rows: 50 * MIB, pending: 10 * MIB, snapshot: 0 };
        let space = measured(disk(150, 4096), &[replica]);
        assert_eq!(space.max_entry_bytes(), 0);
        assert!(space.fits(WriteKind::Maintenance, 130 * MIB));
        assert!(space.can_follow(MIB, true) && !space.can_follow(MIB, false));
    }

    #[test]
    fn entries_between_two_measurements_use_up_space() {
        let space = measured(disk(72, 4096), &[]);
        space.record_entries(space.max_entry_bytes());
        assert_eq!(space.max_entry_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_low_on_space_while_a_replica_is_blocked() {
        let space = DiskSpace::default();
        space.record_blocked_replica();
        for expected in [true, false] {
            space.finish_measurement(Writes::default(), disk(99, 4096), &[], RESERVES);
            assert_eq!(space.is_low(), expected);
            tokio::time::sleep(BLOCKED_TIME).await;
        }
    }

    #[test]
    fn low_space_threshold_has_hysteresis() {
        let space = DiskSpace::default();
        let is_low = |disk| {
            space.finish_measurement(Writes::default(), disk, &[], RESERVES);
            space.is_low()
        };
        let expected = [false, true, true, false];
        assert_eq!([32, 31, 35, 36].map(|mib| is_low(disk(mib, 4096))), expected);
        assert_eq!([256, 255, 280, 281].map(|inodes| is_low(disk(99, inodes))), expected);
        assert!(!is_low(DiskUsage { total_inodes: 0, ..disk(99, 0) }));
    }
}
