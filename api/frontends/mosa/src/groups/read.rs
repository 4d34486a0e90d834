//! The read-only transactions of a group.
//!
//! A read may combine rows from several versions of a busy group. It therefore reads the head
//! first, and then only entries up to that head, which never change.

use heliograph_cluster_api::{
    entities::{ChangeError, Entities, RowRange, Transaction, TxnError},
    model::DeviceId,
};
use tokio::time::Instant;

use super::{
    group::{Group, GroupError},
    rows::{self, EntryRow, INFO_RANGE, InfoRow, MEMBERS_KEY, MembersRow, Object, PositionRow},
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

/// A page of the log, with the blobs still unread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) entries: Vec<EntryRow>,
    pub(super) more: bool,
    pub(super) epoch: u64,
    pub(super) position: u64,
    /// The members, if they were requested and the reader is one of them.
    pub(super) members: Option<Vec<DeviceId>>,
    /// Whether the reader has an outstanding notice and has reached the end of the log.
    pub(super) needs_rearm: bool,
}

/// Returns the current members of a group, or `None` if the group does not exist.
pub(crate) async fn members(
    entities: &Entities,
    group_id: &str,
    deadline: Instant,
) -> Result<Option<Vec<DeviceId>>, ChangeError<TxnError>> {
    let Some(entity) = rows::group_entity(group_id) else { return Ok(None) };
    let read = |txn: &mut Transaction<'_>| txn.get::<MembersRow>(MEMBERS_KEY);
    Ok(entities.for_large_entities().read(&entity, deadline, read).await?.map(devices))
}

/// Returns the entries after the position `after` that `device` may read.
pub(super) fn read_log(
    txn: &mut Transaction<'_>,
    device: &DeviceId,
    after: u64,
    with_members: bool,
) -> Result<Page, GroupError> {
    let first = after.saturating_add(1);
    let eager = RowRange::new(rows::entry_key(first), "f", EAGER_ENTRIES);
    let group = Group::load(txn, [eager])?.ok_or(GroupError::NotFound)?;
    let access = group.access(txn, device)?;
    let (epoch, position) = match access.removed_at {
        Some(position) => (position, position),
        None => (group.head.epoch, group.head.position),
    };
    let (entries, more) = scan_entries(txn, first.max(access.start), position)?;
    if access.removed_at.is_some() && entries.is_empty() {
        return Err(GroupError::NotAMember);
    }
    let index = group.find(device);
    let needs_rearm = !more && index.is_some_and(|index| group.notices.0[index].is_some());
    let members = (with_members && index.is_some()).then(|| devices(group.members));
    Ok(Page { entries, more, epoch, position, members, needs_rearm })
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

/// Returns the current epoch and its GroupInfo to a current member.
pub(super) fn read_info(
    txn: &mut Transaction<'_>,
    device: &DeviceId,
) -> Result<(u64, Option<Object>), GroupError> {
    let [from, to] = INFO_RANGE;
    let group = Group::load(txn, [RowRange::new(from, to, 1)])?.ok_or(GroupError::NotFound)?;
    group.require_member(device)?;
    Ok(match txn.scan::<InfoRow>(from, to, 1)?.pop() {
        Some((_, info)) => (info.epoch, Some(info.group_info)),
        None => (group.head.epoch, None),
    })
}

/// Returns `true` if a file was shared with the group, and not after the removal of `device`. With
/// `needs_member`, fails for a removed device.
pub(super) fn has_file(
    txn: &mut Transaction<'_>,
    device: &DeviceId,
    file_id: &str,
    needs_member: bool,
) -> Result<bool, GroupError> {
    let key = rows::file_key(file_id);
    let group = Group::load(txn, [RowRange::single(&key)])?.ok_or(GroupError::NotFound)?;
    let (access, shared) = (group.access(txn, device)?, txn.get::<PositionRow>(&key)?);
    match (access.removed_at, shared) {
        (None, shared) => Ok(shared.is_some()),
        (Some(end), Some(PositionRow(position))) if position < end && !needs_member => Ok(true),
        (Some(_), _) => Err(GroupError::NotAMember),
    }
}

fn devices(MembersRow(members): MembersRow) -> Vec<DeviceId> {
    members.into_iter().map(|member| member.device).collect()
}
