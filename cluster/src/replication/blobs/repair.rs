//! Blob repair and garbage collection for this node's replicas.
//!
//! Missing blobs are fetched from other replicas, and unreferenced blobs are deleted.
//!
//! A *scan* checks that the replica has the blobs that its rows reference. Each blob id starts with
//! the deadline by which the blob must be committed. No blob can be added after its deadline, so a
//! scan skips the ids whose deadline is earlier than the last successful scan. Among the later ids,
//! it skips the blobs that an earlier scan found complete. After one successful scan, the replica
//! checks each new blob individually, so the work per tick does not depend on the number of blobs.
//!
//! Files can also disappear while the node runs. A slow background check, the *audit*, therefore
//! goes through all blob rows repeatedly and checks that their files exist. Deletions rarely affect
//! only one file, so the first absent file raises an alarm and starts a scan of the whole replica.
//!
//! A blob is *missing* while another replica may have it, and *lost* once every replica has
//! confirmed that it has no copy. Each state has its own alarm. A replica may become a voter
//! without a lost blob, because waiting cannot bring the blob back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use heliograph_cluster_api::admin::{AlarmKind, Alarms};
use heliograph_storage::{BlobId, GroupId};
use heliograph_transport::{Lane, NodeId};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use super::{
    local::{ChunkResult, GetChunk, LocalBlobs, ReplicaKey, read_rows, replica_key},
    read::{BlobLocation, BlobReadError, BlobReader},
    replica_nodes,
};
use crate::{
    health::NodeHealth,
    machine::{
        BlobRow,
        blobs::{self, blob_id, commit_deadline_ms, is_referenced, list_blobs, next_id},
    },
    metadata::group_ids::{METADATA_GROUP, group_of, shard_of},
    model::CHUNK_BYTES,
    process::Process,
    replication::{membership::Membership, raft::RaftGroup, replicas::Replicas},
    rpc::{self, Encoded},
    runtime::spawn_blocking,
    telemetry::metrics,
};

/// Interval between checks of a replica's new blobs.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between garbage collections, which delete unreferenced blob files left by abandoned
/// uploads or crashes.
const GC_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// Number of blob rows read per scan.
const PAGE_SIZE: usize = 128;

/// Maximum number of chunks that are being fetched or stored. They take at most 32 MiB, which is two
/// of the largest transfer windows. Fetches have their own semaphore, so that two nodes that fetch
/// from each other cannot deadlock.
const MAX_CONCURRENT_FETCHES: usize = 32;
/// Maximum number of chunks that a replica fetches at a time to complete one upload. A client waits
/// for them, so no other limit applies, and each needs 1 MiB.
const MAX_UPLOAD_FETCHES: usize = 4;
/// Timeout for fetching one blob chunk from one other replica.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of missing or unreadable blobs that the repair tracks individually for one
/// replica. When this number is reached, the repair checks all blobs of the replica instead.
const MAX_SUSPECTS: usize = 1024;
/// Number of blob files whose existence a node checks per second, over all its replicas. Each costs
/// one `stat` call, so this takes well under 1% of a CPU and covers a million files in 17 minutes.
const AUDIT_FILES_PER_TICK: usize = 1024;
/// Minimum number of blob files per replica whose existence is checked in each tick. This minimum
/// lets the check make progress even on a node with many replicas.
const MIN_AUDIT_FILES: usize = 8;
/// Cost of asking the other replicas again for a lost blob, which takes two requests to every
/// replica. The unit is one check of a local file, as in `AUDIT_FILES_PER_TICK`.
const AUDIT_LOST_COST: usize = 16;
/// Delay between two passes that check whether a replica's blob files exist. Without the delay, an
/// idle node would check its files continuously.
const AUDIT_INTERVAL: Duration = Duration::from_secs(3);
/// Time for which a replica may lack a new blob before it raises an alarm. A blob write waits only
/// for a majority, so the remaining replicas often lack the blob for a moment.
const ALARM_DELAY: Duration = Duration::from_secs(2);

const MISSING_ALARM_DETAIL: &str = "The replica lacks blobs (large messages or files) and is fetching them from other \
     replicas. If this alarm stays active, start the nodes that are down, because they may have \
     the missing blobs.";

/// The progress of blob repair for one replica.
#[derive(Debug, Default)]
struct RepairState {
    /// The blob id at which the next search for missing blobs starts. The replica has all blobs
    /// with lower ids, except those listed in `suspects`.
    scan_from: Option<BlobId>,
    /// Whether a scan has succeeded, and every blob that was added since then was put in
    /// `suspects`. No further scan is then needed.
    is_scanned: bool,
    /// Blobs with ids from `scan_from` onward that the last scan found complete. An upload's
    /// deadline is a day after its start, so every scan would otherwise open a day's chunks.
    verified: BTreeSet<BlobId>,
    /// The number of Raft snapshots that the replica had installed when this repair state was
    /// created. If the replica installs another snapshot, the blob repair starts from the
    /// beginning.
    snapshot_installs: u64,
    last_gc: Option<Instant>,
    /// Blobs that no scan will reach, and that are new or were found missing or corrupt. A blob
    /// stays in this set until it is complete or no longer referenced.
    suspects: BTreeSet<BlobId>,
    missing: usize,
    /// The applied log index at which the replica last had all its blobs. Reset to `None` when a
    /// blob is found missing.
    complete_at: Option<u64>,
    /// The time at which to raise the alarm for missing blobs, or `None` if none is missing.
    alarm_at: Option<Instant>,
    /// Blobs of which no replica has a copy. Bounded by the number of blob rows in the shard.
    lost: BTreeSet<BlobId>,
    /// The blob id at which the background check for deleted blob files continues, or `None`
    /// between two passes of that check.
    audit_cursor: Option<BlobId>,
    /// The time at which the background check for deleted blob files last ran.
    last_audit: Option<Instant>,
    /// The node's list of alarms, to which the repair adds alarms for `group`.
    alarms: Alarms,
    group: Option<u32>,
}

impl RepairState {
    fn new(alarms: &Alarms, group: &RaftGroup) -> Self {
        let mut repair_state = Self::default();
        (repair_state.alarms, repair_state.group) = (alarms.clone(), Some(group.id.0));
        repair_state.snapshot_installs = group.state.snapshot_installs();
        repair_state
    }

    /// Raises or clears the replica's alarms for missing and lost blobs.
    fn update_alarms(&self) {
        match self.alarm_at.is_some_and(|at| at <= Instant::now()) {
            true => self.alarms.raise(AlarmKind::BlobsMissing, self.group, MISSING_ALARM_DETAIL),
            false => self.alarms.clear(AlarmKind::BlobsMissing, self.group),
        }
        if self.lost.is_empty() {
            return self.alarms.clear(AlarmKind::BlobsLost, self.group);
        }
        let detail = format!(
            "No replica has a copy of {} blob(s) in each listed shard. Blobs are large messages \
             or files. Copy the files back from a backup. To accept their loss instead, run \
             `heliograph cluster accept-blob-loss`.",
            self.lost.len()
        );
        self.alarms.raise(AlarmKind::BlobsLost, self.group, detail);
    }

    /// Returns the next blobs for the background check that detects deleted blob files. `budget` is
    /// the approximate number of files to check, and limits how many blobs are returned.
    fn next_audit_page(
        &mut self,
        group: &RaftGroup,
        budget: usize,
    ) -> Option<Vec<(BlobId, BlobRow)>> {
        let is_due =
            self.last_audit.is_none_or(|last_audit| last_audit.elapsed() >= AUDIT_INTERVAL);
        let from = self.audit_cursor.or(is_due.then(|| blob_id(0, 0)))?;
        let mut page = read_rows(group, |rows| list_blobs(rows, from, budget + 1))?;
        let mut spent = 0;
        let end = page.iter().position(|(blob, row)| {
            let is_spent = spent >= budget;
            let cost = if self.lost.contains(blob) { AUDIT_LOST_COST } else { 1 };
            spent += cost * (row.chunk_count() as usize).max(1);
            is_spent
        });
        self.audit_cursor = end.map(|end| page[end].0);
        self.last_audit = Some(Instant::now());
        page.truncate(end.unwrap_or(page.len()));
        page.retain(|(_, row)| !row.is_written_off());
        // Update the set `lost` for the blob ids that this page covers. A blob leaves the set if
        // the shard no longer references it, or if an operator has accepted its loss.
        let range = self.lost.range(from..).copied();
        let range = range.take_while(|blob| self.audit_cursor.is_none_or(|end| *blob < end));
        let resolved = range.filter(|blob| page.binary_search_by_key(blob, |row| row.0).is_err());
        for blob in resolved.collect::<Vec<_>>() {
            self.lost.remove(&blob);
        }
        Some(page)
    }

    /// Records the blobs that the shard has added. If they are unknown or many, a scan finds them.
    fn add_acquired(&mut self, acquired: Option<Vec<BlobId>>) {
        match acquired.filter(|blobs| self.suspects.len() + blobs.len() < MAX_SUSPECTS / 2) {
            Some(blobs) => self.suspects.extend(blobs),
            None => self.is_scanned = false,
        }
    }

    /// Prepares a search for missing blobs, and returns the blob id at which the search starts.
    ///
    /// `suspects` holds blobs that could not be read. The search skips all ids below its start, so
    /// suspects with such ids are stored and checked one by one. If no search is needed, all
    /// suspects are stored.
    fn start_scan(&mut self, suspects: BTreeSet<BlobId>) -> BlobId {
        suspects.iter().for_each(|blob| _ = self.verified.remove(blob));
        self.suspects.extend(suspects);
        if self.suspects.len() >= MAX_SUSPECTS {
            self.scan_from = None;
        }
        if self.scan_from.is_none() {
            self.verified.clear();
            self.is_scanned = false;
        }
        let scan_from = self.scan_from.unwrap_or(blob_id(0, 0));
        self.suspects.retain(|blob| self.is_scanned || *blob < scan_from);
        scan_from
    }

    /// Records the number of missing blobs and updates the gauge.
    fn set_missing(&mut self, missing: usize) {
        let delta = missing as f64 - self.missing as f64;
        self.missing = missing;
        ::metrics::gauge!(metrics::BLOBS_MISSING).increment(delta);
    }
}

impl Drop for RepairState {
    fn drop(&mut self) {
        self.set_missing(0);
        self.alarms.clear(AlarmKind::BlobsMissing, self.group);
        self.alarms.clear(AlarmKind::BlobsLost, self.group);
    }
}

component! {
    /// Fetches missing blobs and deletes unreferenced ones for local replicas.
    pub(crate) struct BlobRepairer {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
        local: Arc<LocalBlobs>,
        reader: Arc<BlobReader>,
    } state {
        /// Limits fetches from other replicas to [`MAX_CONCURRENT_FETCHES`].
        fetch_permits: Semaphore = Semaphore::new(MAX_CONCURRENT_FETCHES),
        /// The same for fetches under a rate limit, which must not keep the other fetches waiting.
        rate_limited_permits: Semaphore = Semaphore::new(MAX_CONCURRENT_FETCHES),
        repair_state: Mutex<BTreeMap<ReplicaKey, Arc<tokio::sync::Mutex<RepairState>>>>,
    }
}

impl BlobRepairer {
    /// Periodically repairs the blobs of all local replicas. Never returns.
    pub(crate) async fn run_repair_loop(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TICK_INTERVAL).await;
            let groups = self.replicas.all_groups();
            self.prune_removed_replicas(&groups);
            let budget = (AUDIT_FILES_PER_TICK / groups.len().max(1)).max(MIN_AUDIT_FILES);
            for group in groups {
                if group.id != METADATA_GROUP && !self.health.disk.has_failed() {
                    let repairer = Arc::clone(&self);
                    // If an earlier task is still repairing the replica, the new task exits at once.
                    let repair = async move { repairer.tick(&group, budget).await };
                    self.process.tasks.spawn("repair-replica", repair);
                }
            }
        }
    }

    fn prune_removed_replicas(&self, groups: &[Arc<RaftGroup>]) {
        let keys: BTreeSet<_> = groups.iter().map(|group| replica_key(group)).collect();
        self.repair_state.lock().retain(|key, _| keys.contains(key));
        self.local.suspects.lock().retain(|key, _| keys.contains(key));
    }

    fn repair_state(&self, group: &RaftGroup) -> Arc<tokio::sync::Mutex<RepairState>> {
        let new = || Arc::new(RepairState::new(&self.health.alarms, group).into());
        Arc::clone(self.repair_state.lock().entry(replica_key(group)).or_insert_with(new))
    }

    /// Fetches a replica's missing blobs, and checks that the next few blob files still exist. Does
    /// nothing if another task is already repairing the replica.
    async fn tick(&self, group: &Arc<RaftGroup>, budget: usize) {
        let repair_state = self.repair_state(group);
        let Ok(mut repair_state) = repair_state.try_lock() else { return };
        // To detect deleted blob files, first read the blob rows, then repair the replica, and then
        // check the files. After a successful repair, the replica has fetched all blobs in these
        // rows. A file that is still absent must therefore have been deleted.
        let page = repair_state.next_audit_page(group, budget).unwrap_or_default();
        let was_complete = self.repair_replica(group, &mut repair_state).await.is_some();
        let (lost, page): (Vec<_>, Vec<_>) =
            page.into_iter().partition(|(blob, _)| repair_state.lost.contains(blob));
        let mut deleted = self.local.find_absent(group.id, page).await;
        deleted.retain(|blob| read_rows(group, |rows| is_referenced(rows, *blob)) == Some(true));
        if was_complete && !deleted.is_empty() {
            (repair_state.scan_from, repair_state.complete_at) = (None, None);
            repair_state.alarm_at = Some(Instant::now());
        }
        deleted.into_iter().for_each(|blob| self.local.mark_suspect(group, blob));
        repair_state.update_alarms();
        // Try again to fetch the lost blobs, because an operator may have copied their files back
        // to one of the replicas.
        for (blob, row) in lost {
            if self.repair_blob(group, (blob, &row)).await == Some(RepairOutcome::Done) {
                repair_state.lost.remove(&blob);
            }
        }
    }

    /// Returns up to `limit` blobs of the group that no replica had at the last check, and whose
    /// loss has not been accepted.
    pub(crate) async fn list_lost(&self, group: &RaftGroup, limit: usize) -> Option<Vec<BlobId>> {
        let repair_state = self.repair_state(group);
        let repair_state = repair_state.lock().await;
        let mut lost = Vec::new();
        for &blob in &repair_state.lost {
            if lost.len() == limit {
                break;
            }
            let row = read_rows(group, |rows| blobs::read(rows, blob))?;
            lost.extend(row.is_some_and(|row| !row.is_written_off()).then_some(blob));
        }
        Some(lost)
    }

    /// Queries every replica again for each of `candidates`, and returns those that no replica has.
    pub(crate) async fn confirm_lost(
        &self,
        group: &Arc<RaftGroup>,
        candidates: &[BlobId],
    ) -> Option<Vec<BlobId>> {
        let repair_state = self.repair_state(group);
        let mut repair_state = repair_state.lock().await;
        let mut confirmed = Vec::new();
        for &blob in candidates {
            let outcome = match read_rows(group, |rows| blobs::read(rows, blob))? {
                Some(row) if !row.is_written_off() => self.repair_blob(group, (blob, &row)).await?,
                _ => RepairOutcome::Done,
            };
            match outcome {
                RepairOutcome::Done => _ = repair_state.lost.remove(&blob),
                RepairOutcome::Lost => confirmed.push(blob),
                RepairOutcome::Unavailable => return None,
            }
        }
        Some(confirmed)
    }

    /// Fetches a replica's missing blobs and returns the log index up to which the replica has all
    /// blobs. Returns `None` if blobs are still missing.
    ///
    /// If a repair is already running, this function waits for it. Returning early instead would
    /// mean that a busy replica is never reported as having all blobs.
    pub(super) async fn complete_at(self: &Arc<Self>, group: &Arc<RaftGroup>) -> Option<u64> {
        let mut repair_state = self.repair_state(group).lock_owned().await;
        // The caller may make this replica a voter, so check the recent blobs again.
        repair_state.verified.clear();
        repair_state.is_scanned = false;
        // The caller waits only for seconds. Canceling the repair would discard the chunks in flight.
        let (repairer, group) = (Arc::clone(self), Arc::clone(group));
        let repair = async move { repairer.repair_replica(&group, &mut repair_state).await };
        self.process.tasks.spawn("repair-replica", repair).await.ok()??
    }

    /// Fetches a replica's missing blobs, and returns `true` if none is missing or lost. An accepted
    /// loss does not count.
    pub(crate) async fn has_every_blob(self: &Arc<Self>, group: &Arc<RaftGroup>) -> bool {
        // Check every file again, because a volume may have been unmounted since the last scan.
        let mut repair_state = self.repair_state(group).lock_owned().await;
        (repair_state.complete_at, repair_state.scan_from) = (None, None);
        drop(repair_state);
        self.is_complete(group).await
    }

    /// Like [`Self::has_every_blob`], but trusts the earlier checks of old blobs.
    pub(super) async fn is_complete(self: &Arc<Self>, group: &Arc<RaftGroup>) -> bool {
        self.complete_at(group).await.is_some() && self.list_lost(group, 1).await == Some(vec![])
    }

    async fn repair_replica(
        &self,
        group: &Arc<RaftGroup>,
        repair_state: &mut RepairState,
    ) -> Option<u64> {
        self.local.remove_released(group).await?;
        // Skip the repair until the replica has caught up. Its outdated rows may reference blobs
        // that the other replicas deleted long ago.
        if !group.is_up_to_date() {
            return None;
        }
        let (index, snapshot_installs) =
            (group.state.applied().index(), group.state.snapshot_installs());
        let now_ms = group.state.time_ms();
        if repair_state.snapshot_installs != snapshot_installs {
            *repair_state = RepairState::new(&self.health.alarms, group);
            repair_state.snapshot_installs = snapshot_installs;
        }
        let suspects = self.local.suspects.lock().remove(&replica_key(group));
        if repair_state.complete_at == Some(index) && suspects.is_none() {
            return Some(index);
        }
        repair_state.complete_at = None;
        // The rest of this function is safe to cancel at any `.await`. `repair_state` records which
        // blobs still need to be checked, so the next call checks them.
        repair_state.add_acquired(group.state.take_acquired());
        let from = repair_state.start_scan(suspects.unwrap_or_default());
        if repair_state.last_gc.is_none_or(|last_gc| last_gc.elapsed() >= GC_INTERVAL) {
            self.local.collect_garbage(group, now_ms).await?;
            repair_state.last_gc = Some(Instant::now());
        }
        let mut suspects = Vec::new();
        for &blob in &repair_state.suspects {
            suspects
                .extend(read_rows(group, |rows| blobs::read(rows, blob))?.map(|row| (blob, row)));
        }
        repair_state.suspects = self.ensure_blobs(group, suspects, repair_state).await?;
        let mut missing = repair_state.suspects.len();
        if !repair_state.is_scanned {
            let missing_in_scan = self.repair_from(group, (from, now_ms), repair_state).await?;
            repair_state.is_scanned = missing_in_scan == 0;
            missing += missing_in_scan;
        }
        repair_state.set_missing(missing);
        self.health.checked_blobs.lock().insert(group.id);
        if missing > 0 {
            return None;
        }
        repair_state.scan_from = Some(blob_id(now_ms, 0));
        repair_state.complete_at = Some(index);
        repair_state.alarm_at = None;
        Some(index)
    }

    /// Repairs all blobs from the id `from` onward and returns the number that are still missing.
    /// Records its progress after each page of blobs.
    async fn repair_from(
        &self,
        group: &Arc<RaftGroup>,
        (mut from, now_ms): (BlobId, u64),
        repair_state: &mut RepairState,
    ) -> Option<usize> {
        // Rebuild the set, so that it does not keep blobs that the shard has released.
        let (verified, mut missing) = (std::mem::take(&mut repair_state.verified), 0);
        loop {
            let page = read_rows(group, |rows| list_blobs(rows, from, PAGE_SIZE))?;
            let is_last = page.len() < PAGE_SIZE;
            // Nearly all blobs are complete, and a thread switch costs more than checking one blob.
            let unverified = page.iter().filter(|(blob, _)| !verified.contains(blob));
            let complete = self.local.find_complete(group.id, unverified).await;
            let is_complete = |blob| verified.contains(&blob) || complete.contains(&blob);
            let incomplete = page.iter().filter(|(blob, _)| !is_complete(*blob)).cloned().collect();
            let still_missing = self.ensure_blobs(group, incomplete, repair_state).await?;
            for (blob, _) in page {
                from = next_id(blob);
                let is_expired = commit_deadline_ms(blob) < now_ms;
                repair_state.verified.extend((is_complete(blob) && !is_expired).then_some(blob));
                missing += usize::from(still_missing.contains(&blob));
                if missing == 0 && is_expired {
                    repair_state.scan_from = Some(from);
                }
            }
            if is_last {
                return Some(missing);
            }
            // A page of verified blobs needs no I/O, so the loop might never let other tasks run.
            tokio::task::yield_now().await;
        }
    }

    /// Repairs those of `blobs` that need it, several at a time. Returns the blobs that are still
    /// missing and may be found later.
    async fn ensure_blobs(
        &self,
        group: &Arc<RaftGroup>,
        blobs: Vec<(BlobId, BlobRow)>,
        repair_state: &mut RepairState,
    ) -> Option<BTreeSet<BlobId>> {
        let mut incomplete = Vec::new();
        for (blob, row) in blobs {
            // Do not try to fetch a blob that is known to be missing from every replica. The
            // function `tick` asks for such blobs again, at a limited rate.
            if row.is_written_off() || repair_state.lost.contains(&blob) {
                continue;
            }
            self.local.pending_writes.wait_for(blob).await;
            if !self.local.has_all_chunks(group.id, (blob, &row)).await {
                repair_state.alarm_at.get_or_insert_with(|| Instant::now() + ALARM_DELAY);
                incomplete.push((blob, row));
            }
        }
        let repair = |(blob, row): (BlobId, BlobRow)| async move {
            (blob, self.repair_blob(group, (blob, &row)).await)
        };
        let mut missing = BTreeSet::new();
        let mut outcomes =
            stream::iter(incomplete).map(repair).buffer_unordered(MAX_CONCURRENT_FETCHES);
        loop {
            // Update the alarms during the repair, because fetching many blobs can take hours.
            match tokio::time::timeout(TICK_INTERVAL, outcomes.next()).await {
                Ok(None) => return Some(missing),
                Ok(Some((blob, outcome))) => match outcome? {
                    RepairOutcome::Done => {}
                    RepairOutcome::Lost => _ = repair_state.lost.insert(blob),
                    RepairOutcome::Unavailable => _ = missing.insert(blob),
                },
                Err(_) => {}
            }
            repair_state.update_alarms();
        }
    }

    /// Fetches each missing chunk of a blob from any replica that has it.
    async fn repair_blob(
        &self,
        group: &Arc<RaftGroup>,
        (blob, row): (BlobId, &BlobRow),
    ) -> Option<RepairOutcome> {
        let mut outcome = self.fetch_missing_chunks(group, (blob, row)).await?;
        if outcome == RepairOutcome::Lost {
            // A backup from before a split has the files in the directory of an ancestor shard.
            self.complete_from_lineage(group, blob, row.chunk_count()).await?;
            if self.local.has_all_chunks(group.id, (blob, row)).await {
                outcome = RepairOutcome::Done;
            }
        }
        if outcome == RepairOutcome::Done && !self.local.has_all_chunks(group.id, (blob, row)).await
        {
            // All chunks exist, but the blob's checksum is wrong because one chunk comes from
            // another attempt to upload the blob. The checksum does not show which chunk is wrong,
            // so fetch all chunks again from a single replica.
            outcome = RepairOutcome::Unavailable;
            for node in replica_nodes(&self.membership, group.id) {
                if node != self.membership.local_id()
                    && self.fetch_blob(group, (blob, row), node).await?
                {
                    outcome = RepairOutcome::Done;
                    break;
                }
            }
        }
        if outcome == RepairOutcome::Done {
            ::metrics::counter!(metrics::BLOBS_FETCHED_TOTAL).increment(1);
        }
        Some(if read_rows(group, |rows| is_referenced(rows, blob))? {
            outcome
        } else {
            RepairOutcome::Done
        })
    }

    async fn fetch_missing_chunks(
        &self,
        group: &Arc<RaftGroup>,
        (blob, row): (BlobId, &BlobRow),
    ) -> Option<RepairOutcome> {
        let mut outcomes = stream::iter(0..row.chunk_count())
            .map(|index| self.repair_chunk(group, (blob, index), chunk_bytes(row, index)))
            .buffer_unordered(MAX_CONCURRENT_FETCHES);
        let mut outcome = RepairOutcome::Done;
        while let Some(chunk_outcome) = outcomes.next().await {
            match chunk_outcome? {
                RepairOutcome::Done => {}
                RepairOutcome::Lost => outcome = RepairOutcome::Lost,
                RepairOutcome::Unavailable => return Some(RepairOutcome::Unavailable),
            }
        }
        Some(outcome)
    }

    /// Fetches a chunk of `bytes` bytes from the nearest replica that has it, unless it is here.
    async fn repair_chunk(
        &self,
        group: &RaftGroup,
        (blob, index): (BlobId, u32),
        bytes: usize,
    ) -> Option<RepairOutcome> {
        let nodes = replica_nodes(&self.membership, group.id);
        let nearest = nodes.into_iter().find(|node| *node != self.membership.local_id());
        let _permit = self.permits_for(nearest).acquire().await.ok()?;
        if self.has_chunk(group.id, blob, index).await {
            return Some(RepairOutcome::Done);
        }
        let request = |node, request| self.request_for_repair(node, request, bytes);
        let chunk_id = (BlobLocation::Group(group.id), blob, index);
        Some(match self.reader.find_chunk(chunk_id, request, Some).await {
            Ok(chunk) => {
                self.local.store_chunk(group, (blob, index), chunk).await?;
                RepairOutcome::Done
            }
            Err(BlobReadError::Lost | BlobReadError::WrittenOff) => RepairOutcome::Lost,
            Err(BlobReadError::NotFound | BlobReadError::Unavailable) => RepairOutcome::Unavailable,
        })
    }

    /// Requests a chunk of `bytes` bytes from `node`, within the limits for catching up.
    async fn request_for_repair(
        &self,
        node: NodeId,
        request: GetChunk,
        bytes: usize,
    ) -> Option<ChunkResult> {
        let Membership { network, catch_up, .. } = &*self.membership;
        let permit = match network.is_connected(node) {
            true => Some(catch_up.acquire(node, bytes).await),
            // The call is local, or fails at once.
            false => None,
        };
        let deadline = Instant::now() + FETCH_TIMEOUT;
        let call = rpc::call(&**network, &*self.local, (node, Lane::Bulk), request, deadline);
        let response = tokio::time::timeout_at(deadline, call).await.ok()?;
        match (permit, &response) {
            (Some(permit), Ok(ChunkResult::Chunk(_))) => permit.delivered(),
            (Some(permit), Ok(_)) => permit.unused(),
            (Some(permit), Err(error)) if error.is_unprocessed() => permit.unused(),
            _ => {}
        }
        response.ok()
    }

    /// Returns the semaphore for fetching a chunk that will probably come from `source`.
    fn permits_for(&self, source: Option<NodeId>) -> &Semaphore {
        match source.is_some_and(|node| self.membership.catch_up.is_limited(node)) {
            true => &self.rate_limited_permits,
            false => &self.fetch_permits,
        }
    }

    async fn has_chunk(&self, group: GroupId, blob: BlobId, index: u32) -> bool {
        let store = Arc::clone(&self.replicas.stores.blobs);
        spawn_blocking(move || store.checksum(group, blob, index)).await.is_some()
    }

    /// Fetches all chunks of a blob from `node`. Returns whether the local copy is now complete.
    async fn fetch_blob(
        &self,
        group: &Arc<RaftGroup>,
        (blob, row): (BlobId, &BlobRow),
        node: NodeId,
    ) -> Option<bool> {
        let fetch = |index| async move {
            let _permit = self.permits_for(Some(node)).acquire().await.ok()?;
            let request = GetChunk { group: group.id, blob, index };
            let response = self.request_for_repair(node, request, chunk_bytes(row, index)).await;
            let Some(ChunkResult::Chunk(chunk)) = response else { return Some(false) };
            self.local.store_chunk(group, (blob, index), chunk).await.map(|()| true)
        };
        let mut fetches =
            stream::iter(0..row.chunk_count()).map(fetch).buffer_unordered(MAX_CONCURRENT_FETCHES);
        while let Some(is_fetched) = fetches.next().await {
            if !is_fetched? {
                return Some(false);
            }
        }
        Some(self.local.has_all_chunks(group.id, (blob, row)).await)
    }

    /// Fetches the missing chunks of a blob from the replicas of this shard and of its ancestors.
    /// The blob needs no row.
    ///
    /// If a split has moved the blob's owner to this shard during the upload, the earlier chunks
    /// are on the replicas of the shard's ancestors.
    pub(super) async fn complete_from_lineage(
        &self,
        group: &Arc<RaftGroup>,
        blob: BlobId,
        chunk_count: u32,
    ) -> Option<()> {
        let topology = self.membership.topology()?;
        let lineage = std::iter::successors(shard_of(group.id), |shard| topology.parent_of(*shard));
        let sources: Vec<_> = lineage.map(group_of).collect();
        self.local.link_chunks(group, (blob, chunk_count), sources.get(1..)?.to_vec()).await?;
        let mut fetches = stream::iter(0..chunk_count)
            .map(|index| self.complete_chunk(group, (blob, index), &sources))
            .buffer_unordered(MAX_UPLOAD_FETCHES);
        while let Some(result) = fetches.next().await {
            result?;
        }
        Some(())
    }

    /// Fetches a chunk from any replica of `sources`, unless it is here.
    async fn complete_chunk(
        &self,
        group: &Arc<RaftGroup>,
        (blob, index): (BlobId, u32),
        sources: &[GroupId],
    ) -> Option<()> {
        if self.has_chunk(group.id, blob, index).await {
            return Some(());
        }
        let network = &*self.membership.network;
        for &source in sources {
            let request = Encoded::new(&GetChunk { group: source, blob, index });
            let nodes = replica_nodes(&self.membership, source).into_iter();
            for node in nodes.filter(|node| *node != self.membership.local_id()) {
                let response =
                    request.send(network, node, Lane::Bulk, Instant::now() + FETCH_TIMEOUT).await;
                if let Ok(ChunkResult::Chunk(chunk)) = response {
                    return self.local.store_chunk(group, (blob, index), chunk).await;
                }
            }
        }
        Some(())
    }
}

/// Returns the size of one chunk of a blob, without the few bytes that encryption adds.
fn chunk_bytes(row: &BlobRow, index: u32) -> usize {
    let offset = u64::from(index) * CHUNK_BYTES as u64;
    row.bytes.saturating_sub(offset).min(CHUNK_BYTES as u64) as usize
}

/// The result of an attempt to repair a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairOutcome {
    /// The blob needs no further repair. Either the local replica now has the blob, or the shard no
    /// longer references the blob.
    Done,
    /// A chunk is still missing. Another replica may have the chunk, but did not send it.
    Unavailable,
    /// The blob is lost, because at least one of its chunks is missing from every replica. Its
    /// other chunks were repaired.
    Lost,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verified_blob_is_forgotten_when_suspect_or_on_full_scan() {
        let blob = |until_ms| blob_id(until_ms, 7);
        let mut repair_state = RepairState::default();
        repair_state.scan_from = Some(blob_id(100, 0));
        repair_state.verified = [blob(200), blob(300)].into();
        repair_state.start_scan([blob(200)].into());
        assert_eq!(repair_state.verified, [blob(300)].into());
        repair_state.scan_from = None;
        repair_state.start_scan(BTreeSet::new());
        assert_eq!(repair_state.verified, BTreeSet::new());
    }

    #[test]
    fn suspects_survive_aborted_scan_and_overflow_forces_full_scan() {
        let blob = |until_ms| blob_id(until_ms, 7);
        let mut repair_state = RepairState::default();
        repair_state.scan_from = Some(blob_id(100, 0));
        // Report blobs 3 and 200 as unreadable. The scan starts at id 100 and will reach blob 200
        // anyway, so only blob 3 is stored in `suspects`.
        assert_eq!(repair_state.start_scan([blob(3), blob(200)].into()), blob_id(100, 0));
        // Start a second scan without finishing the first, as if the first had been canceled.
        // `suspects` must keep the unreadable blobs that were reported for both scans.
        repair_state.start_scan([blob(5)].into());
        assert_eq!(repair_state.suspects, [blob(3), blob(5)].into());
        let overflow = (0..MAX_SUSPECTS as u64).map(blob).collect();
        assert_eq!(repair_state.start_scan(overflow), blob_id(0, 0));
        assert_eq!(
            repair_state.start_scan(BTreeSet::new()),
            blob_id(0, 0),
            "a scan of all blobs should be repeated until one such scan completes"
        );
    }

    #[test]
    fn new_blobs_need_no_scan_unless_they_are_unknown_or_many() {
        let blob = |until_ms| blob_id(until_ms, 7);
        let many = (200..200 + MAX_SUSPECTS as u64).map(blob).collect();
        for (acquired, suspects) in [(Some(vec![blob(200)]), 1), (None, 0), (Some(many), 0)] {
            let mut repair_state = RepairState::default();
            (repair_state.scan_from, repair_state.is_scanned) = (Some(blob_id(100, 0)), true);
            repair_state.add_acquired(acquired);
            assert_eq!(repair_state.start_scan(BTreeSet::new()), blob_id(100, 0));
            assert_eq!(
                (repair_state.is_scanned, repair_state.suspects.len()),
                (suspects > 0, suspects)
            );
        }
    }
}
