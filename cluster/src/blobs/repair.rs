//! Blob repair and garbage collection for this node's replicas.
//!
//! Missing blobs are fetched from other replicas, and unreferenced blobs are deleted.
//!
//! Blob ids are ordered by commit deadline. No blob can be added after its deadline, so ids before
//! the time of the last successful scan need no further scan.
//!
//! Files can also disappear while the node runs. A rate-limited audit therefore cycles through all
//! rows and checks that their files exist. Deletions rarely affect only one file, so the first
//! absent file raises an alarm and starts a scan of the whole replica.
//!
//! A blob is *missing* while another replica may have it, and *lost* once every replica has
//! confirmed that it has no copy. Each state has its own alarm. A lost blob does not keep a replica
//! from becoming a voter, because waiting cannot bring it back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use heliograph_cluster_api::admin::{AlarmKind, Alarms};
use heliograph_storage::{BlobId, GroupId};
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use super::{
    read::{BlobReadError, find_chunk},
    replica_nodes,
    shard_time::ReportedTimes,
    wire::{BlobCall, BlobRequest, BlobResponse},
};
use crate::{
    machine::{
        BlobRow, ReleasedBlob,
        blobs::{self, blob_id, commit_deadline_ms, is_referenced, list_blobs, next_id},
    },
    metadata::group_ids::METADATA_GROUP,
    metrics,
    node::context::Context,
    raft::{RaftGroup, spawn_blocking},
};

/// Interval between checks of a replica's new blobs.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between garbage collections, which delete unreferenced blob files left by abandoned
/// uploads or crashes.
const GC_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// Number of blob rows read per scan.
const PAGE_SIZE: usize = 128;
/// Maximum number of chunks read from or written to disk at a time. Each needs 1 MiB and a file
/// descriptor.
const MAX_CONCURRENT_DISK_OPS: usize = 16;
/// Maximum number of concurrent chunk uploads for clients, and separately of downloads. Each takes
/// about 3 MiB of memory while it is encrypted and sent.
const MAX_CONCURRENT_TRANSFERS: usize = 24;
/// Maximum number of concurrent blob copies between shards. An unresponsive shard can block one
/// copy from each other shard.
const MAX_CONCURRENT_COPIES: usize = 32;
/// Maximum number of blobs fetched from other replicas at a time. Fetches have their own semaphore,
/// so that two nodes that fetch from each other cannot deadlock.
const MAX_CONCURRENT_FETCHES: usize = 4;
/// Maximum time for another replica to return a chunk.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of timeouts allowed while fetching one chunk: one for each replica of the largest group.
const MAX_FETCH_ATTEMPTS: u32 = 5;
/// Maximum number of suspect blobs tracked per replica. At this limit, all blobs are scanned again.
const MAX_SUSPECTS: usize = 1024;
/// Number of blob files whose existence a node checks per second, over all its replicas. Each costs
/// one `stat` call, so this takes well under 1% of a CPU and covers a million files in 17 minutes.
const AUDIT_FILES_PER_TICK: usize = 1024;
/// Minimum number of files audited per replica and tick, so that every audit progresses on a node
/// with many replicas.
const MIN_AUDIT_FILES: usize = 8;
/// The audit budget, in files, charged for checking a lost blob again. The check takes two requests
/// to every replica.
const AUDIT_LOST_COST: usize = 16;
/// Delay between two audits of a replica's blob files, which keeps an idle node idle.
const AUDIT_INTERVAL: Duration = Duration::from_secs(3);
/// The delay before a replica that lacks new blobs raises an alarm. A write needs only a majority,
/// so the other replicas often lack a blob for a moment.
const ALARM_DELAY: Duration = Duration::from_secs(2);
/// Minimum time between two log lines about reads of lost blobs, since clients can repeat such
/// reads.
const LOST_READ_LOG_INTERVAL: Duration = Duration::from_secs(60);

const MISSING_ALARM_DETAIL: &str = "The replica lacks blobs (large messages or files) and is fetching \
    them from other replicas. If this persists, start the nodes that are down.";

/// The progress of blob repair for one replica.
#[derive(Debug, Default)]
struct RepairState {
    /// The id at which the next scan starts. All earlier blobs are complete, except for `suspects`.
    scan_from: Option<BlobId>,
    /// The replica's count of installed snapshots when this state was created. A new snapshot
    /// invalidates the state.
    snapshot_installs: u64,
    last_gc: Option<Instant>,
    /// Blobs before `scan_from` that were found missing or corrupt. Each stays here until it is
    /// repaired or released.
    suspects: BTreeSet<BlobId>,
    missing: usize,
    /// The applied index at which all blobs were complete, if none has been found missing since.
    complete_at: Option<u64>,
    /// The time at which to raise the alarm for missing blobs, or `None` if none is missing.
    alarm_at: Option<Instant>,
    /// Blobs of which no replica has a copy. Bounded by the number of blob rows in the shard.
    lost: BTreeSet<BlobId>,
    /// The blob id at which the audit continues, or `None` between two audits.
    audit_cursor: Option<BlobId>,
    /// The time at which the last audit of blob files ended.
    last_audit: Option<Instant>,
    /// The node's alarms, and the group for which this replica raises them.
    alarms: Alarms,
    group: Option<u32>,
}

impl RepairState {
    fn new(context: &Context, group: &RaftGroup) -> Self {
        let mut repair_state = Self::default();
        (repair_state.alarms, repair_state.group) = (context.alarms.clone(), Some(group.id.0));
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
            "No replica has a copy of {} blob(s) per listed shard (large messages or files). \
             Copy the files back \
             from a backup, or run `heliograph cluster accept-blob-loss --yes-lose-data`.",
            self.lost.len()
        );
        self.alarms.raise(AlarmKind::BlobsLost, self.group, detail);
    }

    /// Returns the next rows to audit, which together cost about `budget`.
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
        // Blobs in this range that were released or written off no longer count as lost.
        let range = self.lost.range(from..).copied();
        let range = range.take_while(|blob| self.audit_cursor.is_none_or(|end| *blob < end));
        let resolved = range.filter(|blob| page.binary_search_by_key(blob, |row| row.0).is_err());
        for blob in resolved.collect::<Vec<_>>() {
            self.lost.remove(&blob);
        }
        Some(page)
    }

    /// Adds `suspects` to the repair state and returns the blob id at which the scan starts.
    /// Suspects before that id are checked individually.
    fn start_scan(&mut self, suspects: BTreeSet<BlobId>) -> BlobId {
        self.suspects.extend(suspects);
        if self.suspects.len() >= MAX_SUSPECTS {
            self.scan_from = None;
        }
        let scan_from = self.scan_from.unwrap_or(blob_id(0, 0));
        self.suspects.retain(|blob| *blob < scan_from);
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

/// The group and incarnation that identify a local replica.
type ReplicaKey = (GroupId, u32);

/// The node's blob repair state, and the semaphores that limit blob I/O.
pub(crate) struct BlobRepairer {
    /// Limits chunk reads and writes to [`MAX_CONCURRENT_DISK_OPS`].
    pub(super) disk_permits: Semaphore,
    fetch_permits: Semaphore,
    /// Limits chunk uploads to [`MAX_CONCURRENT_TRANSFERS`].
    pub(super) upload_permits: Semaphore,
    pub(super) download_permits: Semaphore,
    /// Limits blob copies between shards to [`MAX_CONCURRENT_COPIES`].
    pub(super) copy_permits: Semaphore,
    pub(super) reported_times: ReportedTimes,
    repair_state: Mutex<BTreeMap<ReplicaKey, Arc<tokio::sync::Mutex<RepairState>>>>,
    suspects: Mutex<BTreeMap<ReplicaKey, BTreeSet<BlobId>>>,
    /// Groups whose blobs this process has checked, and tried to repair, at least once.
    checked: Mutex<BTreeSet<GroupId>>,
    /// The time of the last log line about a lost blob, and the number of reads not logged since.
    lost_reads: Mutex<(Option<Instant>, u64)>,
}

impl Default for BlobRepairer {
    fn default() -> Self {
        Self {
            disk_permits: Semaphore::new(MAX_CONCURRENT_DISK_OPS),
            fetch_permits: Semaphore::new(MAX_CONCURRENT_FETCHES),
            upload_permits: Semaphore::new(MAX_CONCURRENT_TRANSFERS),
            download_permits: Semaphore::new(MAX_CONCURRENT_TRANSFERS),
            copy_permits: Semaphore::new(MAX_CONCURRENT_COPIES),
            reported_times: ReportedTimes::default(),
            repair_state: Mutex::default(),
            suspects: Mutex::default(),
            checked: Mutex::default(),
            lost_reads: Mutex::default(),
        }
    }
}

fn replica_key(group: &RaftGroup) -> ReplicaKey {
    (group.id, group.incarnation())
}

/// Periodically repairs the blobs of all local replicas, until the node stops.
pub(crate) async fn run_repair_loop(context: Arc<Context>) {
    loop {
        tokio::select! {
            biased; // A stopping node must not start more repairs.
            () = context.stopping.cancelled() => return,
            () = tokio::time::sleep(TICK_INTERVAL) => {}
        }
        let groups = context.all_groups();
        context.blob_repairer.prune_removed_replicas(&groups);
        let budget = (AUDIT_FILES_PER_TICK / groups.len().max(1)).max(MIN_AUDIT_FILES);
        for group in groups {
            if group.id != METADATA_GROUP && !context.disk_health.has_failed() {
                let context = Arc::clone(&context);
                // The task needs no cancellation, and exits at once if the replica is already being
                // repaired.
                tokio::spawn(
                    async move { context.blob_repairer.tick(&context, &group, budget).await },
                );
            }
        }
    }
}

impl BlobRepairer {
    fn prune_removed_replicas(&self, groups: &[Arc<RaftGroup>]) {
        let keys: BTreeSet<_> = groups.iter().map(|group| replica_key(group)).collect();
        self.repair_state.lock().retain(|key, _| keys.contains(key));
        self.suspects.lock().retain(|key, _| keys.contains(key));
    }

    /// Schedules a repair for a blob that the replica should have but cannot read.
    pub(crate) fn mark_suspect(&self, group: &RaftGroup, blob: BlobId) {
        self.suspects.lock().entry(replica_key(group)).or_default().insert(blob);
    }

    /// Returns whether the first check and repair of a group's blobs since startup has ended.
    pub(crate) fn has_checked(&self, group: GroupId) -> bool {
        self.checked.lock().contains(&group)
    }

    /// Counts and logs a read that found every copy of a blob lost. The recipient may acknowledge
    /// the message before any replica raises its alarm, and the operator must still find out.
    pub(super) fn report_lost_read(&self, group: GroupId) {
        ::metrics::counter!(metrics::LOST_BLOB_READS_TOTAL).increment(1);
        let (last_logged, suppressed) = &mut *self.lost_reads.lock();
        if last_logged.is_some_and(|last_logged| last_logged.elapsed() < LOST_READ_LOG_INTERVAL) {
            *suppressed += 1;
            return;
        }
        *last_logged = Some(Instant::now());
        let suppressed = std::mem::take(suppressed);
        tracing::error!(group = group.0, suppressed, "read failed, every copy of a blob is lost");
    }

    fn repair_state(
        &self,
        context: &Context,
        group: &RaftGroup,
    ) -> Arc<tokio::sync::Mutex<RepairState>> {
        let new = || Arc::new(RepairState::new(context, group).into());
        Arc::clone(self.repair_state.lock().entry(replica_key(group)).or_insert_with(new))
    }

    /// Repairs a replica's blobs and continues its audit, unless another task is doing so.
    async fn tick(&self, context: &Context, group: &Arc<RaftGroup>, budget: usize) {
        let repair_state = self.repair_state(context, group);
        let Ok(mut repair_state) = repair_state.try_lock() else { return };
        // The rows are read before the repair, and their files are checked after it. If the repair
        // succeeds, an absent file must have been deleted, because no transfer is pending.
        let page = repair_state.next_audit_page(group, budget).unwrap_or_default();
        let was_complete = self.repair_replica(context, group, &mut repair_state).await.is_some();
        let (lost, page): (Vec<_>, Vec<_>) =
            page.into_iter().partition(|(blob, _)| repair_state.lost.contains(blob));
        let mut deleted = find_absent(context, group.id, page).await;
        deleted.retain(|blob| read_rows(group, |rows| is_referenced(rows, *blob)) == Some(true));
        if was_complete && !deleted.is_empty() {
            (repair_state.scan_from, repair_state.complete_at) = (None, None);
            repair_state.alarm_at = Some(Instant::now());
        }
        deleted.into_iter().for_each(|blob| self.mark_suspect(group, blob));
        repair_state.update_alarms();
        // An operator may have copied the files back to one of the replicas.
        for (blob, row) in lost {
            if repair_blob(context, group, (blob, &row)).await == Some(RepairOutcome::Done) {
                repair_state.lost.remove(&blob);
            }
        }
    }

    /// Returns up to `limit` lost blobs of a replica, after confirming each loss with every
    /// replica.
    pub(crate) async fn confirm_lost(
        &self,
        context: &Context,
        group: &Arc<RaftGroup>,
        limit: usize,
    ) -> Option<Vec<BlobId>> {
        let repair_state = self.repair_state(context, group);
        let mut repair_state = repair_state.lock().await;
        let (mut confirmed, mut from) = (Vec::new(), blob_id(0, 0));
        while confirmed.len() < limit
            && let Some(blob) = repair_state.lost.range(from..).next().copied()
        {
            from = next_id(blob);
            let outcome = match read_rows(group, |rows| blobs::read(rows, blob))? {
                Some(row) if !row.is_written_off() => {
                    repair_blob(context, group, (blob, &row)).await?
                }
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

    /// Repairs a replica and returns the log index up to which it has all blobs, or `None` if some
    /// are missing.
    ///
    /// Waits for a running repair instead of skipping it. Otherwise a busy replica would never be
    /// reported as complete.
    pub(super) async fn complete_at(
        &self,
        context: &Context,
        group: &Arc<RaftGroup>,
    ) -> Option<u64> {
        let repair_state = self.repair_state(context, group);
        self.repair_replica(context, group, &mut *repair_state.lock().await).await
    }

    async fn repair_replica(
        &self,
        context: &Context,
        group: &Arc<RaftGroup>,
        repair_state: &mut RepairState,
    ) -> Option<u64> {
        self.remove_released(context, group).await?;
        // The rows of a lagging replica may reference blobs that were deleted long ago.
        if !group.is_up_to_date() {
            return None;
        }
        let (index, snapshot_installs) =
            (group.state.applied().index(), group.state.snapshot_installs());
        let now_ms = group.state.time_ms();
        if repair_state.snapshot_installs != snapshot_installs {
            *repair_state = RepairState::new(context, group);
            repair_state.snapshot_installs = snapshot_installs;
        }
        let suspects = self.suspects.lock().remove(&replica_key(group));
        if repair_state.complete_at == Some(index) && suspects.is_none() {
            return Some(index);
        }
        repair_state.complete_at = None;
        // The rest of this function is cancel-safe, because unfinished work stays recorded in
        // `repair_state`.
        let from = repair_state.start_scan(suspects.unwrap_or_default());
        if repair_state.last_gc.is_none_or(|last_gc| last_gc.elapsed() >= GC_INTERVAL) {
            collect_garbage(context, group, now_ms).await?;
            repair_state.last_gc = Some(Instant::now());
        }
        let mut missing = 0;
        for blob in repair_state.suspects.clone() {
            if let Some(row) = read_rows(group, |rows| blobs::read(rows, blob))?
                && !ensure_blob(context, group, (blob, &row), repair_state).await?
            {
                missing += 1;
            } else {
                repair_state.suspects.remove(&blob);
            }
        }
        missing += repair_from(context, group, (from, now_ms), repair_state).await?;
        repair_state.set_missing(missing);
        self.checked.lock().insert(group.id);
        if missing > 0 {
            return None;
        }
        repair_state.scan_from = Some(blob_id(now_ms, 0));
        repair_state.complete_at = Some(index);
        repair_state.alarm_at = None;
        Some(index)
    }

    async fn remove_released(&self, context: &Context, group: &Arc<RaftGroup>) -> Option<()> {
        let released = group.state.take_released();
        if released.is_empty() {
            return Some(());
        }
        let _blob_guard = group.state.blob_lock().await?;
        remove_blobs(context, group, released).await;
        Some(())
    }
}

/// Deletes the local chunks of an aborted upload, unless a row references the blob.
pub(super) async fn abort_upload(
    context: &Context,
    group: &RaftGroup,
    blob: ReleasedBlob,
) -> Option<()> {
    let _blob_guard = group.state.blob_lock().await?;
    if !read_rows(group, |rows| is_referenced(rows, blob.0))? {
        remove_blobs(context, group, vec![blob]).await;
    }
    Some(())
}

async fn remove_blobs(context: &Context, group: &RaftGroup, blobs: Vec<ReleasedBlob>) {
    let (store, id) = (Arc::clone(&context.stores.blobs), group.id);
    spawn_blocking(move || {
        for (blob, chunk_count) in blobs {
            (0..chunk_count).for_each(|index| store.remove(id, blob, index));
        }
    })
    .await;
}

/// Repairs all blobs from the id `from` onward and returns the number that are still missing.
/// Records its progress after each blob, because the caller may cancel it.
async fn repair_from(
    context: &Context,
    group: &Arc<RaftGroup>,
    (mut from, now_ms): (BlobId, u64),
    repair_state: &mut RepairState,
) -> Option<usize> {
    let mut missing = 0;
    loop {
        let page = read_rows(group, |rows| list_blobs(rows, from, PAGE_SIZE))?;
        let is_last = page.len() < PAGE_SIZE;
        for (blob, row) in page {
            from = next_id(blob);
            missing += usize::from(!ensure_blob(context, group, (blob, &row), repair_state).await?);
            if missing == 0 && commit_deadline_ms(blob) < now_ms {
                repair_state.scan_from = Some(from);
            }
        }
        if is_last {
            return Some(missing);
        }
    }
}

/// Runs `reader` on a replica's rows. Logs an error and returns `None` if the read fails. Corrupt
/// replicas are detected elsewhere.
fn read_rows<T>(
    group: &RaftGroup,
    reader: impl FnOnce(&dyn heliograph_storage::RowsRead) -> Result<T, heliograph_storage::Error>,
) -> Option<T> {
    let (mut reader, mut result) = (Some(reader), None);
    group.state.read(&mut |rows| result = reader.take().map(|reader| reader(rows)));
    result?
        .inspect_err(
            |error| tracing::error!(group = group.id.0, %error, "failed to read blob rows"),
        )
        .ok()
}

/// Deletes the chunks of unreferenced blobs whose commit deadline has passed.
async fn collect_garbage(context: &Context, group: &Arc<RaftGroup>, now_ms: u64) -> Option<()> {
    let _blob_guard = group.state.blob_lock().await?;
    let (store, replica) = (Arc::clone(&context.stores.blobs), Arc::clone(group));
    let result = spawn_blocking(move || {
        let mut garbage = Vec::new();
        let result = store.for_each_chunk(replica.id, &mut |blob, index| {
            // After the commit deadline, no later log entry can add a reference to the blob.
            if commit_deadline_ms(blob) < now_ms
                && read_rows(&replica, |rows| is_referenced(rows, blob)) == Some(false)
            {
                garbage.push((blob, index));
            }
        });
        for (blob, index) in garbage {
            store.remove(replica.id, blob, index);
        }
        result
    });
    let result = result.await;
    result.inspect_err(|error| tracing::error!(%error, "failed to list blob chunks")).ok()
}

/// Returns the blobs of which at least one file does not exist.
async fn find_absent(
    context: &Context,
    group: GroupId,
    page: Vec<(BlobId, BlobRow)>,
) -> Vec<BlobId> {
    if page.is_empty() {
        return Vec::new();
    }
    let store = Arc::clone(&context.stores.blobs);
    spawn_blocking(move || {
        let is_absent = |(blob, row): &(BlobId, BlobRow)| {
            (0..row.chunk_count()).any(|index| store.is_absent(group, *blob, index))
        };
        page.into_iter().filter(is_absent).map(|(blob, _)| blob).collect()
    })
    .await
}

/// Returns `true` if this replica has all chunks of a blob. Reads only the chunk headers.
async fn has_all_chunks(
    context: &Context,
    group: GroupId,
    (blob, row): (BlobId, &BlobRow),
) -> bool {
    let (store, chunk_count) = (Arc::clone(&context.stores.blobs), row.chunk_count());
    spawn_blocking(move || store.root_checksum(group, blob, chunk_count)).await == Some(row.root)
}

/// Repairs a blob if necessary. Returns `false` while the blob is missing and may still be found.
async fn ensure_blob(
    context: &Context,
    group: &Arc<RaftGroup>,
    (blob, row): (BlobId, &BlobRow),
    repair_state: &mut RepairState,
) -> Option<bool> {
    // The audit checks lost blobs again, within its budget.
    let is_lost = row.is_written_off() || repair_state.lost.contains(&blob);
    if is_lost || has_all_chunks(context, group.id, (blob, row)).await {
        return Some(true);
    }
    // Update the alarms before the repair, because a large repair takes hours.
    repair_state.alarm_at.get_or_insert_with(|| Instant::now() + ALARM_DELAY);
    repair_state.update_alarms();
    let outcome = repair_blob(context, group, (blob, row)).await?;
    if outcome == RepairOutcome::Lost {
        repair_state.lost.insert(blob);
    }
    Some(outcome != RepairOutcome::Unavailable)
}

/// The result of an attempt to repair a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairOutcome {
    /// The replica has the blob, or no longer needs it.
    Done,
    /// A replica that may have a missing chunk did not provide it.
    Unavailable,
    /// At least one chunk is absent from every replica. The other chunks were repaired.
    Lost,
}

/// Fetches each missing chunk of a blob from any replica that has it.
async fn repair_blob(
    context: &Context,
    group: &Arc<RaftGroup>,
    (blob, row): (BlobId, &BlobRow),
) -> Option<RepairOutcome> {
    let mut outcome = fetch_missing_chunks(context, group, (blob, row)).await?;
    if outcome == RepairOutcome::Done && !has_all_chunks(context, group.id, (blob, row)).await {
        // A chunk is left over from another attempt at the upload. The root checksum does not show
        // which chunk, so the whole blob must come from one replica.
        outcome = RepairOutcome::Unavailable;
        for node in replica_nodes(context, group.id) {
            if node != context.local_id() && fetch_blob(context, group, (blob, row), node).await? {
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
    context: &Context,
    group: &Arc<RaftGroup>,
    (blob, row): (BlobId, &BlobRow),
) -> Option<RepairOutcome> {
    let _permit = context.blob_repairer.fetch_permits.acquire().await.ok()?;
    let mut outcome = RepairOutcome::Done;
    for index in 0..row.chunk_count() {
        let (store, id) = (Arc::clone(&context.stores.blobs), group.id);
        if spawn_blocking(move || store.checksum(id, blob, index)).await.is_some() {
            continue;
        }
        let deadline = Instant::now() + FETCH_TIMEOUT * MAX_FETCH_ATTEMPTS;
        match find_chunk(context, (id, blob, index), FETCH_TIMEOUT, deadline, Some).await {
            Ok(chunk) => store_chunk(context, group, (blob, index), chunk).await?,
            Err(BlobReadError::Lost | BlobReadError::WrittenOff) => outcome = RepairOutcome::Lost,
            Err(BlobReadError::NotFound | BlobReadError::Unavailable) => {
                return Some(RepairOutcome::Unavailable);
            }
        }
    }
    Some(outcome)
}

/// Fetches all chunks of a blob from `node`. Returns whether the local copy is now complete.
async fn fetch_blob(
    context: &Context,
    group: &Arc<RaftGroup>,
    (blob, row): (BlobId, &BlobRow),
    node: NodeId,
) -> Option<bool> {
    let _permit = context.blob_repairer.fetch_permits.acquire().await.ok()?;
    let chunk_count = row.chunk_count();
    for index in 0..chunk_count {
        if !fetch_chunk(context, group, (blob, index), node).await? {
            return Some(false);
        }
    }
    Some(has_all_chunks(context, group.id, (blob, row)).await)
}

/// Fetches the missing chunks of an uncommitted upload from the other replicas.
pub(super) async fn complete_upload(
    context: &Context,
    group: &Arc<RaftGroup>,
    blob: BlobId,
    chunk_count: u32,
) -> Option<()> {
    for index in 0..chunk_count {
        let (store, id) = (Arc::clone(&context.stores.blobs), group.id);
        if spawn_blocking(move || store.checksum(id, blob, index)).await.is_some() {
            continue;
        }
        for node in replica_nodes(context, group.id) {
            if node != context.local_id()
                && fetch_chunk(context, group, (blob, index), node).await?
            {
                break;
            }
        }
    }
    Some(())
}

async fn fetch_chunk(
    context: &Context,
    group: &Arc<RaftGroup>,
    (blob, index): (BlobId, u32),
    node: NodeId,
) -> Option<bool> {
    let call = BlobCall::new(BlobRequest::Get { group: group.id, blob, index });
    let response = call.send(context, node, Instant::now() + FETCH_TIMEOUT).await;
    let Some(BlobResponse::Chunk(chunk)) = response else { return Some(false) };
    store_chunk(context, group, (blob, index), chunk).await.map(|()| true)
}

async fn store_chunk(
    context: &Context,
    group: &RaftGroup,
    (blob, index): (BlobId, u32),
    chunk: Bytes,
) -> Option<()> {
    let _permit = context.blob_repairer.disk_permits.acquire().await.ok()?;
    let _blob_guard = group.state.blob_lock().await?;
    let (store, id) = (Arc::clone(&context.stores.blobs), group.id);
    spawn_blocking(move || store.put(id, blob, index, &chunk)).await.ok().map(drop)
}

/// Reads a chunk from the local replica, and schedules a repair if the chunk should exist but is
/// unreadable. Returns `None` if the chunk may exist but cannot be read now.
pub(super) async fn read_local_chunk(
    context: &Context,
    group: &RaftGroup,
    (blob, index): (BlobId, u32),
) -> Option<BlobResponse> {
    let _permit = context.blob_repairer.disk_permits.acquire().await.ok()?;
    let (store, id) = (Arc::clone(&context.stores.blobs), group.id);
    let get = move || store.get(id, blob, index).ok_or_else(|| store.is_absent(id, blob, index));
    let is_absent = match spawn_blocking(get).await {
        Ok(chunk) => return Some(BlobResponse::Chunk(chunk)),
        Err(is_absent) => is_absent,
    };
    match read_rows(group, |rows| blobs::read(rows, blob))? {
        None => Some(BlobResponse::NotFound),
        Some(row) if row.is_written_off() => Some(BlobResponse::WrittenOff),
        Some(_) => {
            context.blob_repairer.mark_suspect(group, blob);
            is_absent.then_some(BlobResponse::FileMissing)
        }
    }
}

/// The result of scrubbing one chunk.
pub(crate) struct ChunkScrubResult {
    /// The number of bytes read.
    pub(crate) bytes: u64,
    /// Whether the chunk was corrupt or missing.
    pub(crate) is_corrupt: bool,
    /// The blob id and chunk index at which the scrub continues.
    pub(crate) next: (BlobId, u32),
}

/// Verifies the first referenced chunk at or after `cursor`, and schedules a repair if it is
/// corrupt. Returns `None` after the last chunk.
pub(crate) async fn scrub(
    context: &Context,
    group: &Arc<RaftGroup>,
    cursor: (BlobId, u32),
) -> Option<ChunkScrubResult> {
    let (blob, row) = read_rows(group, |rows| list_blobs(rows, cursor.0, 1))?.pop()?;
    let index = if blob == cursor.0 { cursor.1 } else { 0 };
    if index >= row.chunk_count() || row.is_written_off() {
        return Some(ChunkScrubResult { bytes: 0, is_corrupt: false, next: (next_id(blob), 0) });
    }
    let (bytes, is_corrupt) = match read_local_chunk(context, group, (blob, index)).await {
        Some(BlobResponse::Chunk(chunk)) => (chunk.len() as u64, false),
        Some(BlobResponse::FileMissing) | None => (0, true),
        Some(_) => (0, false),
    };
    Some(ChunkScrubResult { bytes, is_corrupt, next: (blob, index + 1) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspects_survive_aborted_scan_and_overflow_forces_full_scan() {
        let blob = |until_ms| blob_id(until_ms, 7);
        let mut repair_state = RepairState::default();
        repair_state.scan_from = Some(blob_id(100, 0));
        // Blob 200 lies after `scan_from`, so the scan covers it and it need not stay a suspect.
        assert_eq!(repair_state.start_scan([blob(3), blob(200)].into()), blob_id(100, 0));
        // Start another scan without finishing the first, as if the first had been canceled.
        repair_state.start_scan([blob(5)].into());
        assert_eq!(repair_state.suspects, [blob(3), blob(5)].into());
        let overflow = (0..MAX_SUSPECTS as u64).map(blob).collect();
        assert_eq!(repair_state.start_scan(overflow), blob_id(0, 0));
        assert_eq!(
            repair_state.start_scan(BTreeSet::new()),
            blob_id(0, 0),
            "the full scan must stay pending until it completes"
        );
    }
}
