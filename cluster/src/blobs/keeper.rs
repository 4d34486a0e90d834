//! Keeps the blobs of this node's replicas whole: fetches what is missing from the others, removes what
//! nobody holds.
//!
//! Names of blobs ascend by the time until which they may be taken. So once everything was whole, names
//! before that time need not be looked at again: none will be added among them.
//!
//! Files can also disappear while the node runs. An audit therefore walks over all rows again and
//! again, at a bounded rate, and checks that their files exist. One deleted file is rarely alone,
//! so the first one raises an alarm and starts a check of the whole replica.
//!
//! A blob is *missing* while another replica may have it, and *lost* once every replica has
//! confirmed that it has no copy. Each state has its own alarm. A lost blob does not keep a replica
//! from becoming a voter, because no amount of waiting would bring it back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use heliograph_contracts::admin::{AlarmKind, Alarms};
use heliograph_storage::{BlobId, GroupId};
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use super::{
    holders,
    lease::ReportedTimes,
    read::{Missing, find_piece},
    wire::{Asking, BlobAnswer, BlobRequest},
};
use crate::{
    context::Context,
    groups::META,
    machine::{
        BlobRow, Released,
        blobs::{self, blob_id, held, is_held, next_id, until_ms},
    },
    metrics,
    raft::{RaftGroup, offload},
};

/// How often a replica's new blobs are looked at.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How often all files are compared with the rows: a file that nobody holds is a rest of an upload that was
/// given up, or of a crash.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// Rows of one look into the state.
const PAGE: usize = 128;
/// Pieces that are read or written at a time: a mebibyte each, with a file.
const TURNS: usize = 16;
/// Pieces of clients that are on their way to replicas at a time, and as many on their way back. Each takes
/// some 3 MiB of memory while it is sealed and sent.
const PASSING: usize = 24;
/// Contents that are copied from shard to shard at a time. A shard that does not answer has one of each shard wait.
const COPIES: usize = 32;
/// Blobs that are fetched from others at a time. Apart from those above: two nodes that fetch from each
/// other must not wait for each other.
const FETCHES: usize = 4;
/// How long another replica may take for a piece.
const FETCH: Duration = Duration::from_secs(10);
/// Timeouts allowed in the search for one piece: one for each replica of the largest group.
const PIECE_TIMEOUTS: u32 = 5;
/// Blobs found damaged that are remembered; past it everything is looked at again.
const SUSPECTS_MAX: usize = 1024;
/// Files whose existence a node audits per second, over all its replicas. Each costs one `stat`
/// call, so this takes well under 1% of a CPU and covers a million files in 17 minutes.
const AUDIT_FILES_PER_TICK: usize = 1024;
/// The least share of that budget for one replica, so that each progresses on a node with many.
const AUDIT_FILES_MIN: usize = 8;
/// The cost, in files, of checking a lost blob again. It takes two requests to every replica.
const AUDIT_LOST_COST: usize = 16;
/// The pause between two audits of a replica, which keeps an idle node idle.
const AUDIT_PAUSE: Duration = Duration::from_secs(3);
/// The delay before a replica that lacks new blobs raises an alarm. A write needs only a majority,
/// so the other replicas often lack a blob for a moment.
const ALARM_DELAY: Duration = Duration::from_secs(2);
/// The least time between two log lines about reads of lost blobs. Clients can repeat reads.
const LOST_READ_LOG_INTERVAL: Duration = Duration::from_secs(60);

const MISSING_DETAIL: &str = "The replica lacks blobs (large messages or files) and is fetching \
    them from other replicas. If this persists, start the nodes that are down.";

/// What is known of one replica's blobs.
#[derive(Debug, Default)]
struct Tended {
    /// All before this name are whole.
    from: Option<BlobId>,
    /// How often a snapshot had replaced the rows when that was so.
    installs: u64,
    swept: Option<Instant>,
    /// Blobs before that name that were found damaged: until they are whole, or nobody holds them.
    suspects: BTreeSet<BlobId>,
    missing: usize,
    /// All were whole when the log was applied up to here, and nothing was found missing since.
    whole_at: Option<u64>,
    /// When to raise the alarm for missing blobs; `None` while none is missing.
    alarm_at: Option<Instant>,
    /// Blobs of which no replica has a copy. At most as many as the shard has rows of blobs.
    lost: BTreeSet<BlobId>,
    /// The name at which the audit continues; `None` between two audits.
    audit_from: Option<BlobId>,
    /// When the last audit ended.
    audited: Option<Instant>,
    /// The node's alarms, and the group for which this replica raises them.
    alarms: Alarms,
    group: Option<u32>,
}

impl Tended {
    fn new(context: &Context, group: &RaftGroup) -> Self {
        let mut tended = Self::default();
        (tended.alarms, tended.group) = (context.alarms.clone(), Some(group.id.0));
        tended.installs = group.core.installs();
        tended
    }

    /// Raises or clears the replica's alarms to match what is known.
    fn update_alarms(&self) {
        match self.alarm_at.is_some_and(|at| at <= Instant::now()) {
            true => self.alarms.raise(AlarmKind::BlobsMissing, self.group, MISSING_DETAIL),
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
    fn next_audit(&mut self, group: &RaftGroup, budget: usize) -> Option<Vec<(BlobId, BlobRow)>> {
        let is_due = self.audited.is_none_or(|audited| audited.elapsed() >= AUDIT_PAUSE);
        let from = self.audit_from.or(is_due.then(|| blob_id(0, 0)))?;
        let mut page = read(group, |rows| held(rows, from, budget + 1))?;
        let mut spent = 0;
        let end = page.iter().position(|(blob, row)| {
            let is_spent = spent >= budget;
            let cost = if self.lost.contains(blob) { AUDIT_LOST_COST } else { 1 };
            spent += cost * (row.pieces() as usize).max(1);
            is_spent
        });
        self.audit_from = end.map(|end| page[end].0);
        self.audited = Some(Instant::now());
        page.truncate(end.unwrap_or(page.len()));
        page.retain(|(_, row)| !row.is_written_off());
        // Blobs in this range that were released or written off no longer count as lost.
        let range = self.lost.range(from..).copied();
        let range = range.take_while(|blob| self.audit_from.is_none_or(|end| *blob < end));
        let resolved = range.filter(|blob| page.binary_search_by_key(blob, |row| row.0).is_err());
        for blob in resolved.collect::<Vec<_>>() {
            self.lost.remove(&blob);
        }
        Some(page)
    }

    /// Takes in what was found damaged. Answers from which name on all blobs are to be looked at, beside the
    /// suspects before it.
    fn begin(&mut self, suspects: BTreeSet<BlobId>) -> BlobId {
        self.suspects.extend(suspects);
        if self.suspects.len() >= SUSPECTS_MAX {
            self.from = None;
        }
        let from = self.from.unwrap_or(blob_id(0, 0));
        self.suspects.retain(|blob| *blob < from);
        from
    }

    /// Notes how many are missing.
    fn note(&mut self, missing: usize) {
        let change = missing as f64 - self.missing as f64;
        self.missing = missing;
        ::metrics::gauge!(metrics::BLOBS_MISSING).increment(change);
    }
}

impl Drop for Tended {
    fn drop(&mut self) {
        self.note(0);
        self.alarms.clear(AlarmKind::BlobsMissing, self.group);
        self.alarms.clear(AlarmKind::BlobsLost, self.group);
    }
}

/// Which of a node's replicas: group and incarnation.
type ReplicaKey = (GroupId, u32);

/// See the module. Part of [`Context`].
pub(crate) struct Keeper {
    /// See [`TURNS`].
    pub(super) turns: Semaphore,
    fetches: Semaphore,
    /// See [`PASSING`].
    pub(super) coming: Semaphore,
    pub(super) going: Semaphore,
    /// See [`COPIES`].
    pub(super) copying: Semaphore,
    pub(super) reported_times: ReportedTimes,
    tended: Mutex<BTreeMap<ReplicaKey, Arc<tokio::sync::Mutex<Tended>>>>,
    suspects: Mutex<BTreeMap<ReplicaKey, BTreeSet<BlobId>>>,
    /// Groups whose blobs this process has checked, and tried to repair, at least once.
    checked: Mutex<BTreeSet<GroupId>>,
    /// When a read of a lost blob was last logged, and how many reads were not logged since.
    lost_reads: Mutex<(Option<Instant>, u64)>,
}

impl Default for Keeper {
    fn default() -> Self {
        Self {
            turns: Semaphore::new(TURNS),
            fetches: Semaphore::new(FETCHES),
            coming: Semaphore::new(PASSING),
            going: Semaphore::new(PASSING),
            copying: Semaphore::new(COPIES),
            reported_times: ReportedTimes::default(),
            tended: Mutex::default(),
            suspects: Mutex::default(),
            checked: Mutex::default(),
            lost_reads: Mutex::default(),
        }
    }
}

fn key(group: &RaftGroup) -> ReplicaKey {
    (group.id, group.incarnation())
}

/// Looks after all replicas of this node until it stops.
pub(crate) async fn keep(context: Arc<Context>) {
    loop {
        tokio::select! {
            biased; // a stopping node keeps nothing
            () = context.stopping.cancelled() => return,
            () = tokio::time::sleep(LOOK_INTERVAL) => {}
        }
        let groups = context.all_groups();
        context.keeper.forget_others(&groups);
        let budget = (AUDIT_FILES_PER_TICK / groups.len().max(1)).max(AUDIT_FILES_MIN);
        for group in groups {
            if group.id != META && !context.fitness.has_failed() {
                let context = Arc::clone(&context);
                // Ends by itself; one at a time for each replica.
                tokio::spawn(async move { context.keeper.look(&context, &group, budget).await });
            }
        }
    }
}

impl Keeper {
    fn forget_others(&self, groups: &[Arc<RaftGroup>]) {
        let keys: BTreeSet<_> = groups.iter().map(|group| key(group)).collect();
        self.tended.lock().retain(|key, _| keys.contains(key));
        self.suspects.lock().retain(|key, _| keys.contains(key));
    }

    /// A replica lacks a blob that was whole.
    pub(crate) fn suspect(&self, group: &RaftGroup, blob: BlobId) {
        self.suspects.lock().entry(key(group)).or_default().insert(blob);
    }

    /// Returns whether the first check and repair of a group's blobs since startup has ended.
    pub(crate) fn has_checked(&self, group: GroupId) -> bool {
        self.checked.lock().contains(&group)
    }

    /// Counts and logs a read that found every copy of a blob lost. The recipient may acknowledge
    /// the message before any replica raises its alarm, and the operator must still find out.
    pub(super) fn report_lost_read(&self, group: GroupId) {
        ::metrics::counter!(metrics::LOST_BLOB_READS_TOTAL).increment(1);
        let (logged, suppressed) = &mut *self.lost_reads.lock();
        if logged.is_some_and(|logged| logged.elapsed() < LOST_READ_LOG_INTERVAL) {
            *suppressed += 1;
            return;
        }
        *logged = Some(Instant::now());
        let suppressed = std::mem::take(suppressed);
        tracing::error!(group = group.0, suppressed, "read failed, every copy of a blob is lost");
    }

    fn tended(&self, context: &Context, group: &RaftGroup) -> Arc<tokio::sync::Mutex<Tended>> {
        let new = || Arc::new(Tended::new(context, group).into());
        Arc::clone(self.tended.lock().entry(key(group)).or_insert_with(new))
    }

    /// Repairs a replica's blobs and continues its audit, unless another task is doing so.
    async fn look(&self, context: &Context, group: &Arc<RaftGroup>, budget: usize) {
        let tended = self.tended(context, group);
        let Ok(mut tended) = tended.try_lock() else { return };
        // The rows are read before the repair and their files checked after it. If the repair
        // succeeds, a file that is absent then was deleted, and is not merely still on its way.
        let page = tended.next_audit(group, budget).unwrap_or_default();
        let was_whole = self.tend(context, group, &mut tended).await.is_some();
        let (lost, page): (Vec<_>, Vec<_>) =
            page.into_iter().partition(|(blob, _)| tended.lost.contains(blob));
        let mut deleted = absent(context, group.id, page).await;
        deleted.retain(|blob| read(group, |rows| is_held(rows, *blob)) == Some(true));
        if was_whole && !deleted.is_empty() {
            (tended.from, tended.whole_at) = (None, None);
            tended.alarm_at = Some(Instant::now());
        }
        deleted.into_iter().for_each(|blob| self.suspect(group, blob));
        tended.update_alarms();
        // An operator may have copied the files back to one of the replicas.
        for (blob, row) in lost {
            if repair(context, group, (blob, &row)).await == Some(Repair::Done) {
                tended.lost.remove(&blob);
            }
        }
    }

    /// Returns up to `limit` lost blobs of a replica, each confirmed with every replica just now.
    pub(crate) async fn confirm_lost(
        &self,
        context: &Context,
        group: &Arc<RaftGroup>,
        limit: usize,
    ) -> Option<Vec<BlobId>> {
        let tended = self.tended(context, group);
        let mut tended = tended.lock().await;
        let (mut confirmed, mut from) = (Vec::new(), blob_id(0, 0));
        while confirmed.len() < limit
            && let Some(blob) = tended.lost.range(from..).next().copied()
        {
            from = next_id(blob);
            let repaired = match read(group, |rows| blobs::read(rows, blob))? {
                Some(row) if !row.is_written_off() => repair(context, group, (blob, &row)).await?,
                _ => Repair::Done,
            };
            match repaired {
                Repair::Done => _ = tended.lost.remove(&blob),
                Repair::Lost => confirmed.push(blob),
                Repair::Unavailable => return None,
            }
        }
        Some(confirmed)
    }

    /// Up to which index of the log a replica's blobs are whole; `None` where some are missing. Whoever is at it is
    /// waited for: a busy replica would never be found whole otherwise.
    pub(super) async fn whole_at(&self, context: &Context, group: &Arc<RaftGroup>) -> Option<u64> {
        let tended = self.tended(context, group);
        self.tend(context, group, &mut *tended.lock().await).await
    }

    async fn tend(
        &self,
        context: &Context,
        group: &Arc<RaftGroup>,
        tended: &mut Tended,
    ) -> Option<u64> {
        self.remove_released(context, group).await?;
        // Until then its rows tell of blobs that are long gone.
        if !group.is_current() {
            return None;
        }
        let (index, installs) = (group.core.applied().index(), group.core.installs());
        let now_ms = group.core.time_ms();
        if tended.installs != installs {
            *tended = Tended::new(context, group);
            tended.installs = installs;
        }
        let suspects = self.suspects.lock().remove(&key(group));
        if tended.whole_at == Some(index) && suspects.is_none() {
            return Some(index);
        }
        tended.whole_at = None;
        // From here on this may be given up at any time: what is not done yet stays noted.
        let from = tended.begin(suspects.unwrap_or_default());
        if tended.swept.is_none_or(|swept| swept.elapsed() >= SWEEP_INTERVAL) {
            sweep(context, group, now_ms).await?;
            tended.swept = Some(Instant::now());
        }
        let mut missing = 0;
        for blob in tended.suspects.clone() {
            if let Some(row) = read(group, |rows| blobs::read(rows, blob))?
                && !complete(context, group, (blob, &row), tended).await?
            {
                missing += 1;
            } else {
                tended.suspects.remove(&blob);
            }
        }
        missing += look_from(context, group, (from, now_ms), tended).await?;
        tended.note(missing);
        self.checked.lock().insert(group.id);
        if missing > 0 {
            return None;
        }
        tended.from = Some(blob_id(now_ms, 0));
        tended.whole_at = Some(index);
        tended.alarm_at = None;
        Some(index)
    }

    async fn remove_released(&self, context: &Context, group: &Arc<RaftGroup>) -> Option<()> {
        let released = group.core.take_released();
        if released.is_empty() {
            return Some(());
        }
        let _pieces = group.core.pieces().await?;
        remove(context, group, released).await;
        Some(())
    }
}

/// Removes what a replica has of a blob that was written in vain.
pub(super) async fn abandon(context: &Context, group: &RaftGroup, blob: Released) -> Option<()> {
    let _pieces = group.core.pieces().await?;
    if !read(group, |rows| is_held(rows, blob.0))? {
        remove(context, group, vec![blob]).await;
    }
    Some(())
}

async fn remove(context: &Context, group: &RaftGroup, blobs: Vec<Released>) {
    let (store, id) = (Arc::clone(&context.storages.blobs), group.id);
    offload(move || {
        for (blob, pieces) in blobs {
            (0..pieces).for_each(|index| store.remove(id, blob, index));
        }
    })
    .await;
}

/// Completes all blobs from this name on; answers how many are missing. How far they are whole is noted, since whoever
/// asked for it may give up.
async fn look_from(
    context: &Context,
    group: &Arc<RaftGroup>,
    (mut from, now_ms): (BlobId, u64),
    tended: &mut Tended,
) -> Option<usize> {
    let mut missing = 0;
    loop {
        let page = read(group, |rows| held(rows, from, PAGE))?;
        let is_last = page.len() < PAGE;
        for (blob, row) in page {
            from = next_id(blob);
            missing += usize::from(!complete(context, group, (blob, &row), tended).await?);
            if missing == 0 && until_ms(blob) < now_ms {
                tended.from = Some(from);
            }
        }
        if is_last {
            return Some(missing);
        }
    }
}

/// Reads a replica's rows; `None` where that fails: the replica is found damaged elsewhere.
fn read<T>(
    group: &RaftGroup,
    reader: impl FnOnce(&dyn heliograph_storage::RowsRead) -> Result<T, heliograph_storage::Error>,
) -> Option<T> {
    let (mut reader, mut found) = (Some(reader), None);
    group.core.read(&mut |rows| found = reader.take().map(|reader| reader(rows)));
    found?
        .inspect_err(|error| tracing::error!(group = group.id.0, %error, "blobs are unknown"))
        .ok()
}

/// Removes the pieces whose time is over and that nobody holds.
async fn sweep(context: &Context, group: &Arc<RaftGroup>, now_ms: u64) -> Option<()> {
    let _pieces = group.core.pieces().await?;
    let (store, of) = (Arc::clone(&context.storages.blobs), Arc::clone(group));
    let swept = offload(move || {
        let mut lost = Vec::new();
        let swept = store.each(of.id, &mut |blob, index| {
            // Whatever is applied later comes too late to hold it.
            if until_ms(blob) < now_ms && read(&of, |rows| is_held(rows, blob)) == Some(false) {
                lost.push((blob, index));
            }
        });
        for (blob, index) in lost {
            store.remove(of.id, blob, index);
        }
        swept
    });
    let swept = swept.await;
    swept.inspect_err(|error| tracing::error!(%error, "pieces of blobs cannot be listed")).ok()
}

/// Returns the blobs of which at least one file does not exist.
async fn absent(context: &Context, group: GroupId, page: Vec<(BlobId, BlobRow)>) -> Vec<BlobId> {
    if page.is_empty() {
        return Vec::new();
    }
    let store = Arc::clone(&context.storages.blobs);
    offload(move || {
        let is_absent = |(blob, row): &(BlobId, BlobRow)| {
            (0..row.pieces()).any(|index| store.is_absent(group, *blob, index))
        };
        page.into_iter().filter(is_absent).map(|(blob, _)| blob).collect()
    })
    .await
}

/// Returns whether this replica has all pieces of a blob, judging by their headers.
async fn has_all(context: &Context, group: GroupId, (blob, row): (BlobId, &BlobRow)) -> bool {
    let (store, pieces) = (Arc::clone(&context.storages.blobs), row.pieces());
    offload(move || store.root(group, blob, pieces)).await == Some(row.root)
}

/// Repairs a blob if necessary. Returns `false` while the blob is missing and may still be found.
async fn complete(
    context: &Context,
    group: &Arc<RaftGroup>,
    (blob, row): (BlobId, &BlobRow),
    tended: &mut Tended,
) -> Option<bool> {
    // The audit checks lost blobs again, within its budget.
    let is_lost = row.is_written_off() || tended.lost.contains(&blob);
    if is_lost || has_all(context, group.id, (blob, row)).await {
        return Some(true);
    }
    // A large repair takes hours, so the alarm cannot wait for its end.
    tended.alarm_at.get_or_insert_with(|| Instant::now() + ALARM_DELAY);
    tended.update_alarms();
    let repaired = repair(context, group, (blob, row)).await?;
    if repaired == Repair::Lost {
        tended.lost.insert(blob);
    }
    Some(repaired != Repair::Unavailable)
}

/// The result of an attempt to repair a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Repair {
    /// The replica has the blob, or no longer needs it.
    Done,
    /// A replica that may have a missing piece did not provide it.
    Unavailable,
    /// No replica has one of the pieces. The other pieces were repaired.
    Lost,
}

/// Fetches each missing piece of a blob from any replica that has it.
async fn repair(
    context: &Context,
    group: &Arc<RaftGroup>,
    (blob, row): (BlobId, &BlobRow),
) -> Option<Repair> {
    let mut repaired = fetch_missing_pieces(context, group, (blob, row)).await?;
    if repaired == Repair::Done && !has_all(context, group.id, (blob, row)).await {
        // A piece is left over from another attempt at the upload. Only the root shows this, so
        // the whole blob must come from one replica.
        repaired = Repair::Unavailable;
        for node in holders(context, group.id) {
            if node != context.local() && fetch(context, group, (blob, row), node).await? {
                repaired = Repair::Done;
                break;
            }
        }
    }
    if repaired == Repair::Done {
        ::metrics::counter!(metrics::BLOBS_FETCHED_TOTAL).increment(1);
    }
    Some(if read(group, |rows| is_held(rows, blob))? { repaired } else { Repair::Done })
}

async fn fetch_missing_pieces(
    context: &Context,
    group: &Arc<RaftGroup>,
    (blob, row): (BlobId, &BlobRow),
) -> Option<Repair> {
    let _fetch = context.keeper.fetches.acquire().await.ok()?;
    let mut repaired = Repair::Done;
    for index in 0..row.pieces() {
        let (store, id) = (Arc::clone(&context.storages.blobs), group.id);
        if offload(move || store.checksum(id, blob, index)).await.is_some() {
            continue;
        }
        let deadline = Instant::now() + FETCH * PIECE_TIMEOUTS;
        match find_piece(context, (id, blob, index), FETCH, deadline, Some).await {
            Ok(piece) => store_piece(context, group, (blob, index), piece).await?,
            Err(Missing::Lost | Missing::WrittenOff) => repaired = Repair::Lost,
            Err(Missing::Gone | Missing::Unavailable) => return Some(Repair::Unavailable),
        }
    }
    Some(repaired)
}

/// Fetches a whole blob from another node; whether that has it.
async fn fetch(
    context: &Context,
    group: &Arc<RaftGroup>,
    (blob, row): (BlobId, &BlobRow),
    node: NodeId,
) -> Option<bool> {
    let _fetch = context.keeper.fetches.acquire().await.ok()?;
    let pieces = row.pieces();
    for index in 0..pieces {
        if !fetch_piece(context, group, (blob, index), node).await? {
            return Some(false);
        }
    }
    Some(has_all(context, group.id, (blob, row)).await)
}

/// Fetches what a replica lacks of a blob that nobody holds yet, from whoever has it.
pub(super) async fn complete_upload(
    context: &Context,
    group: &Arc<RaftGroup>,
    blob: BlobId,
    pieces: u32,
) -> Option<()> {
    for index in 0..pieces {
        let (store, id) = (Arc::clone(&context.storages.blobs), group.id);
        if offload(move || store.checksum(id, blob, index)).await.is_some() {
            continue;
        }
        for node in holders(context, group.id) {
            if node != context.local() && fetch_piece(context, group, (blob, index), node).await? {
                break;
            }
        }
    }
    Some(())
}

async fn fetch_piece(
    context: &Context,
    group: &Arc<RaftGroup>,
    (blob, index): (BlobId, u32),
    node: NodeId,
) -> Option<bool> {
    let asking = Asking::new(BlobRequest::Get { group: group.id, blob, index });
    let answer = asking.ask(context, node, Instant::now() + FETCH).await;
    let Some(BlobAnswer::Piece(piece)) = answer else { return Some(false) };
    store_piece(context, group, (blob, index), piece).await.map(|()| true)
}

async fn store_piece(
    context: &Context,
    group: &RaftGroup,
    (blob, index): (BlobId, u32),
    piece: Bytes,
) -> Option<()> {
    let _turn = context.keeper.turns.acquire().await.ok()?;
    let _pieces = group.core.pieces().await?;
    let (store, id) = (Arc::clone(&context.storages.blobs), group.id);
    offload(move || store.put(id, blob, index, &piece)).await.ok().map(drop)
}

/// Reads a piece of this replica, and schedules a repair if the replica should have it and does
/// not. Returns `None` if the piece may exist but cannot be read at the moment.
pub(super) async fn piece(
    context: &Context,
    group: &RaftGroup,
    (blob, index): (BlobId, u32),
) -> Option<BlobAnswer> {
    let _turn = context.keeper.turns.acquire().await.ok()?;
    let (store, id) = (Arc::clone(&context.storages.blobs), group.id);
    let get = move || store.get(id, blob, index).ok_or_else(|| store.is_absent(id, blob, index));
    let is_absent = match offload(get).await {
        Ok(piece) => return Some(BlobAnswer::Piece(piece)),
        Err(is_absent) => is_absent,
    };
    match read(group, |rows| blobs::read(rows, blob))? {
        None => Some(BlobAnswer::Missing),
        Some(row) if row.is_written_off() => Some(BlobAnswer::WrittenOff),
        Some(_) => {
            context.keeper.suspect(group, blob);
            is_absent.then_some(BlobAnswer::Absent)
        }
    }
}

/// What a scrub of one piece came to.
pub(crate) struct Scrubbed {
    /// How much was read.
    pub(crate) bytes: u64,
    /// Whether it was damaged, or gone.
    pub(crate) is_damaged: bool,
    /// Where to go on.
    pub(crate) next: (BlobId, u32),
}

/// Reads the piece at `at`, or the first one behind it that this replica is to have; `None` at the end. What
/// is damaged is fetched again.
pub(crate) async fn scrub(
    context: &Context,
    group: &Arc<RaftGroup>,
    at: (BlobId, u32),
) -> Option<Scrubbed> {
    let (blob, row) = read(group, |rows| held(rows, at.0, 1))?.pop()?;
    let index = if blob == at.0 { at.1 } else { 0 };
    if index >= row.pieces() || row.is_written_off() {
        return Some(Scrubbed { bytes: 0, is_damaged: false, next: (next_id(blob), 0) });
    }
    let (bytes, is_damaged) = match piece(context, group, (blob, index)).await {
        Some(BlobAnswer::Piece(piece)) => (piece.len() as u64, false),
        Some(BlobAnswer::Absent) | None => (0, true),
        Some(_) => (0, false),
    };
    Some(Scrubbed { bytes, is_damaged, next: (blob, index + 1) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_found_damaged_is_looked_at_until_it_is_whole() {
        let blob = |until_ms| blob_id(until_ms, 7);
        let mut tended = Tended::default();
        tended.from = Some(blob_id(100, 0));
        // From the name on everything is looked at in any case.
        assert_eq!(tended.begin([blob(3), blob(200)].into()), blob_id(100, 0));
        // That look was given up.
        tended.begin([blob(5)].into());
        assert_eq!(tended.suspects, [blob(3), blob(5)].into());
        let many = (0..SUSPECTS_MAX as u64).map(blob).collect();
        assert_eq!(tended.begin(many), blob_id(0, 0));
        assert_eq!(tended.begin(BTreeSet::new()), blob_id(0, 0), "until all was looked at");
    }
}
