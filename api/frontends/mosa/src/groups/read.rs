//! The read-only transactions of a group.
//!
//! A read may combine rows from several versions of a busy group. It therefore reads the head
//! first, and then only entries up to that head, which never change.

use heliograph_cluster_api::{
    Principal,
    entities::{ChangeError, Entities, EntityId, RowRange, Transaction, TxnError},
    model::DeviceId,
};
use heliograph_roster::{Digest, Key};
use tokio::time::Instant;

use super::{
    group::{Access, Group, GroupError},
    rows::{self, End, EntryRow, MEMBERS_KEY, MembersRow, PositionRow, RecordRow},
};

/// Maximum number of entries in a page.
const MAX_PAGE_ENTRIES: usize = 256;
/// Size at which a page ends. The entry that reaches this size is still included.
const PAGE_BYTES: u64 = 1 << 20;
/// Number of entries that are fetched together with the head. A device that is online is rarely
/// further behind, so its read takes one round trip.
const EAGER_ENTRIES: usize = 4;
/// Number of entries that are fetched at a time. With a full page, this many of the largest rows
/// stay below the bytes that a transaction may read.
const SCAN_ENTRIES: usize = 32;
/// Age of a group's last use from which a read renews it. A quiet group whose members still sync
/// therefore does not expire.
pub(super) const RENEWAL_MS: u64 = 30 * 24 * 60 * 60 * 1000;

/// A page of the log, with the blobs still unread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) entries: Vec<EntryRow>,
    pub(super) more: bool,
    pub(super) end: End,
    pub(super) roster_head: Digest,
    pub(super) last_sent: u64,
    /// Whether the reader has reached the end of the log, and the group must record that.
    pub(super) needs_rearm: bool,
}

/// Returns the devices whose users have accepted a group, or none unless it lists `caller`.
pub(crate) async fn fellow_members(
    entities: &Entities,
    group: &EntityId,
    caller: &Principal,
    deadline: Instant,
) -> Result<Vec<DeviceId>, ChangeError<TxnError>> {
    let read = |txn: &mut Transaction<'_>| txn.get::<MembersRow>(MEMBERS_KEY);
    let MembersRow(members) =
        entities.for_large_entities().read(group, deadline, read).await?.unwrap_or_default();
    let is_listed = members
        .iter()
        .any(|member| member.device == caller.device && Some(member.key.0) == caller.proven_key);
    // A member can state the id of any device, and only a device's own record gets notices.
    let fellows = members
        .into_iter()
        .filter(|member| is_listed && member.has_accepted && member.gets_notices);
    Ok(fellows.map(|member| member.device).collect())
}

pub(super) fn needs_renewal(group: &Group, now_ms: u64) -> bool {
    group.head.used_ms + RENEWAL_MS <= now_ms
}

/// Returns the entries after the position `after` that the device may read.
pub(super) fn read_log(
    txn: &mut Transaction<'_>,
    (id, key): (&DeviceId, &Key),
    after: u64,
) -> Result<Page, GroupError> {
    let first = after.saturating_add(1);
    let eager = RowRange::new(rows::entry_key(first), "f", EAGER_ENTRIES);
    let group = Group::load(txn, [eager, RowRange::single(rows::last_sent_key(key))])?
        .ok_or(GroupError::NotFound)?;
    let Access { start, end, index } = group.access(txn, id, key)?;
    let (entries, more) = scan_entries(txn, first.max(start), end.position)?;
    let roster_head = match index {
        Some(_) => group.head.roster_head,
        None => {
            txn.get::<RecordRow>(rows::record_key(end.roster_length - 1))?
                .ok_or(GroupError::NotFound)?
                .digest
        }
    };
    let last_sent = txn.get(rows::last_sent_key(key))?.map_or(0, |PositionRow(position)| position);
    let is_old = needs_renewal(&group, txn.shard_time()?);
    let needs_rearm = !more
        && index.is_some_and(|index| {
            is_old || group.notices.0[index].is_some() || !group.members.0[index].gets_notices
        });
    // This row may be newer than the head.
    let last_sent = if last_sent <= end.position { last_sent } else { 0 };
    Ok(Page { entries, more, end, roster_head, last_sent, needs_rearm })
}

/// Returns one page of the entries from `first` to `last`, and whether more of them follow.
fn scan_entries(
    txn: &mut Transaction<'_>,
    mut first: u64,
    last: u64,
) -> Result<(Vec<EntryRow>, bool), TxnError> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    loop {
        let (from, to) = (rows::entry_key(first), rows::entry_key(last + 1));
        let found = txn.scan::<EntryRow>(from, to, SCAN_ENTRIES)?;
        if found.is_empty() {
            return Ok((entries, false));
        }
        for (_, entry) in found {
            (first, bytes) = (entry.position + 1, bytes + entry.body.bytes());
            entries.push(entry);
            if entries.len() == MAX_PAGE_ENTRIES || bytes >= PAGE_BYTES {
                return Ok((entries, first <= last));
            }
        }
    }
}

/// Returns `true` if a file was shared with the group, and not after the removal of `device`. With
/// `needs_member`, fails for a removed device.
pub(super) fn has_file(
    txn: &mut Transaction<'_>,
    (id, device): (&DeviceId, &Key),
    file_id: &str,
    needs_member: bool,
) -> Result<bool, GroupError> {
    let key = rows::file_key(file_id);
    let group = Group::load(txn, [RowRange::single(&key)])?.ok_or(GroupError::NotFound)?;
    let (access, shared) = (group.access(txn, id, device)?, txn.get::<PositionRow>(&key)?);
    match (access.index, shared) {
        (Some(_), shared) => Ok(shared.is_some()),
        // A file is shared just before the message that names it.
        (None, Some(PositionRow(position))) if position < access.end.position && !needs_member => {
            Ok(true)
        }
        (None, _) => Err(GroupError::NotAMember),
    }
}
