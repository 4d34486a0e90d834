//! The transaction that appends a commit and changes the membership.

use std::collections::BTreeSet;

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{Row, RowRange, Transaction, TxnError},
    model::{DeviceId, UploadedBlob},
};
use heliograph_mosa_wire::groups::{GroupCommit, GroupCommitted, MAX_MEMBERS};

use super::{
    group::{Group, GroupError, MAX_GROUP_BYTES, OVERHEAD_BYTES, Retention, Stored},
    rows::{
        self, CommitBody, FORMER_MEMBERS_KEY, FormerMember, FormerMembersRow, InfoRow, Member,
        Object, PositionRow,
    },
};

/// Maximum number of removed devices that a group remembers. They fill about half of a row.
const MAX_FORMER_MEMBERS: usize = 1024;

/// An object that is ready to be stored.
#[derive(Clone, Debug)]
pub(super) enum NewObject {
    Inline(Bytes),
    Uploaded(UploadedBlob),
}

impl NewObject {
    fn to_object(&self) -> Object {
        match self {
            Self::Inline(bytes) => Object::Inline(bytes.clone()),
            Self::Uploaded(uploaded) => Object::Blob(uploaded.blob.clone()),
        }
    }

    /// Writes a row that holds this object.
    fn put(&self, txn: &mut Transaction<'_>, key: Bytes, row: impl Row) {
        match self {
            Self::Inline(_) => txn.put(key, &row),
            Self::Uploaded(uploaded) => txn.put_blob(key, uploaded, |_| row),
        }
    }
}

/// A commit whose invitations are checked and whose objects are uploaded.
#[derive(Clone, Debug)]
pub(super) struct PreparedCommit<'a> {
    pub(super) sender: &'a DeviceId,
    pub(super) request: &'a GroupCommit,
    /// The devices in `add` that the sender may invite. The others must be members already, and get
    /// no more notices than for any other entry.
    pub(super) invited: &'a BTreeSet<DeviceId>,
    /// The result of [`encode_body`].
    pub(super) body: NewObject,
    pub(super) group_info: Option<NewObject>,
}

/// The result of [`check`].
pub(super) enum Checked {
    /// The commit is already stored at this position.
    Duplicate(u64),
    /// The commit may be appended to this group, which has no members if the commit creates it.
    New(Group),
}

/// Encodes the parts of a commit that members read from the log.
pub(super) fn encode_body(request: &GroupCommit) -> Bytes {
    let GroupCommit { commit, add, remove, welcome, .. } = request.clone();
    let body = rmp_serde::to_vec(&CommitBody { commit, add, remove, welcome });
    body.expect("serializing plain data to a Vec cannot fail").into()
}

/// Checks a commit whose body has `body_bytes`, without writing anything.
pub(super) fn check(
    txn: &mut Transaction<'_>,
    sender: &DeviceId,
    request: &GroupCommit,
    body_bytes: u64,
) -> Result<Checked, GroupError> {
    let id_key = rows::id_key(sender, &request.id, true);
    let keys = [id_key.clone(), rows::usage_key(sender), FORMER_MEMBERS_KEY.into()];
    let group = Group::load(txn, keys.map(RowRange::single))?;
    if let Some(PositionRow(position)) = txn.get(id_key)? {
        return Ok(Checked::Duplicate(position));
    }
    let group = match group {
        Some(group) => group.require_epoch(sender, request.epoch).map(|()| group)?,
        None if request.epoch == 0 => Group::new(sender),
        None => return Err(GroupError::NotFound),
    };
    let added: BTreeSet<_> = request.add.iter().chain([sender]).collect();
    let added = added.into_iter().filter(|device| group.find(device).is_none()).count();
    let is_removed = |member: &&Member| request.remove.contains(&member.device);
    let removed = group.members.0.iter().filter(is_removed).count();
    if group.members.0.len() + added - removed > MAX_MEMBERS {
        return Err(GroupError::Full);
    }
    // Each new member has a reserve, so a full log would otherwise grow without a limit.
    if added > 0 && group.head.stored_bytes > MAX_GROUP_BYTES {
        return Err(GroupError::QuotaExceeded);
    }
    // A member can always shrink the group, which is possible only as often as it has members.
    if added > 0 || removed == 0 {
        group.check_quota(txn, sender, body_bytes + OVERHEAD_BYTES)?;
    }
    Ok(Checked::New(group))
}

/// Appends a commit. Also returns the number of notices that it sent.
pub(super) fn commit(
    txn: &mut Transaction<'_>,
    commit: &PreparedCommit<'_>,
    retention: Retention,
) -> Result<(GroupCommitted, u32), GroupError> {
    let PreparedCommit { sender, request, invited, body, group_info } = commit;
    let before = match check(txn, sender, request, body.to_object().bytes())? {
        Checked::Duplicate(position) => {
            return Ok((GroupCommitted { position, duplicate: true }, 0));
        }
        Checked::New(group) => group,
    };
    let is_allowed = |device: &DeviceId| {
        device == *sender || invited.contains(device) || before.find(device).is_some()
    };
    if !request.add.iter().all(is_allowed) {
        return Err(GroupError::MembershipChanged);
    }
    let (mut group, mut stored) = (before.clone(), Stored::default());
    let entry = group.append(txn, (sender, &request.id), (body.to_object(), true), &mut stored)?;
    let position = entry.position;
    body.put(txn, rows::entry_key(position), entry);
    group.record(txn, sender, stored, retention)?;
    txn.delete(rows::info_key(before.head.epoch));
    if let Some(info) = group_info {
        let row = InfoRow { epoch: position, group_info: info.to_object() };
        info.put(txn, rows::info_key(position), row);
    }
    let notices = change_members(txn, &mut group, commit)? + group.notify_members(txn)?;
    group.save(txn, &before);
    Ok((GroupCommitted { position, duplicate: false }, notices))
}

/// Applies `add` and `remove` of the latest commit. Notifies the removed devices, and returns their
/// number.
fn change_members(
    txn: &mut Transaction<'_>,
    group: &mut Group,
    PreparedCommit { sender, request, invited, .. }: &PreparedCommit<'_>,
) -> Result<u32, TxnError> {
    let stored: FormerMembersRow = txn.get(FORMER_MEMBERS_KEY)?.unwrap_or_default();
    let (mut former, position, mut removed) = (stored.0.clone(), group.head.position, 0);
    for device in &request.remove {
        let hash = rows::device_hash(device);
        if let Some(start) = group.remove_member(device) {
            former.push(FormerMember { device: hash, start, end: position });
            group.notify(txn, device, None);
            removed += 1;
        }
        if request.revoke {
            former.retain(|former| former.device != hash);
        }
    }
    for device in [*sender].into_iter().chain(&request.add) {
        match group.find(device) {
            // Forgetting the outstanding notice makes the member due for a new notice.
            Some(index) if invited.contains(device) => group.notices.0[index] = None,
            Some(_) => {}
            None => {
                let hash = rows::device_hash(device);
                let earlier = former.iter().position(|former| former.device == hash);
                let start = earlier.map_or(position, |index| former.remove(index).start);
                group.members.0.push(Member { device: device.clone(), start });
                group.notices.0.push(None);
            }
        }
    }
    former.drain(..former.len().saturating_sub(MAX_FORMER_MEMBERS));
    if former != stored.0 {
        txn.put(FORMER_MEMBERS_KEY, &FormerMembersRow(former));
    }
    Ok(removed)
}
