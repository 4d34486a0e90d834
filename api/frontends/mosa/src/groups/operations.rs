//! The changes of a group that can share a transaction: everything except commits.
//!
//! Each operation checks all of its conditions before its first write, so a rejected operation
//! does not affect the others. Each is safe to repeat, as `Entities::ensure` requires.

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{RowRange, Transaction, TxnError},
    model::DeviceId,
    storage::StorageOwner,
};
use heliograph_mosa_wire::groups::GroupSend;

use super::{
    group::{Group, GroupError, OVERHEAD_BYTES, Retention, Stored},
    rows::{self, FORMER_MEMBERS_KEY, FormerMembersRow, Object, PositionRow},
};

/// A change that one device requests.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) device: DeviceId,
    /// The owner to which new rows and the notices about them are charged.
    pub(super) owner: StorageOwner,
    pub(super) action: Action,
}

#[derive(Clone, Debug)]
pub(super) enum Action {
    /// Appends messages.
    Send(GroupSend),
    /// Lets the members download the file with this id.
    ShareFile(String),
    /// Allows the next notice, because the device has read the log up to this position.
    Rearm(u64),
    /// Ends the membership.
    Leave,
}

/// The result of an operation. Only [`Action::Send`] fills the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) positions: Vec<u64>,
    /// Number of messages that were not stored before.
    pub(super) appended: u32,
    pub(super) notices: u32,
}

impl Operation {
    /// Returns the keys that the operation reads, apart from those of [`Group`].
    fn keys(&self) -> Vec<Bytes> {
        let usage_key = || rows::usage_key(&self.device);
        match &self.action {
            Action::Send(GroupSend { messages, .. }) => {
                let ids = messages.iter().map(|message| &message.id);
                ids.map(|id| rows::id_key(&self.device, id, false)).chain([usage_key()]).collect()
            }
            Action::ShareFile(file_id) => vec![rows::file_key(file_id), usage_key()],
            Action::Rearm(_) => Vec::new(),
            Action::Leave => vec![FORMER_MEMBERS_KEY.into()],
        }
    }
}

/// Applies the operations in order, and returns the result of each.
pub(super) fn apply(
    txn: &mut Transaction<'_>,
    operations: &[&Operation],
    retention: Retention,
) -> Result<Vec<Result<Outcome, GroupError>>, TxnError> {
    let mut keys: Vec<_> = operations.iter().flat_map(|operation| operation.keys()).collect();
    keys.sort_unstable();
    keys.dedup();
    let Some(before) = Group::load(txn, keys.into_iter().map(RowRange::single))? else {
        return Ok(vec![Err(GroupError::NotFound); operations.len()]);
    };
    let (mut group, mut results) = (before.clone(), Vec::new());
    for Operation { device, owner, action } in operations {
        let group = &mut group;
        let result = match action {
            Action::Send(request) => {
                txn.on_behalf_of(*owner, |txn| send(txn, group, device, request, retention))
            }
            Action::ShareFile(file_id) => {
                txn.on_behalf_of(*owner, |txn| share_file(txn, group, device, file_id, retention))
            }
            // These two store nothing new, so a full quota must not prevent them.
            Action::Rearm(position) => rearm(txn, group, device, *position),
            Action::Leave => leave(txn, group, device),
        };
        if let Err(GroupError::Txn(error)) = result {
            return Err(error);
        }
        results.push(result);
    }
    group.save(txn, &before);
    Ok(results)
}

fn send(
    txn: &mut Transaction<'_>,
    group: &mut Group,
    sender: &DeviceId,
    GroupSend { epoch, messages }: &GroupSend,
    retention: Retention,
) -> Result<Outcome, GroupError> {
    let (mut known, mut cost) = (Vec::new(), 0);
    for message in messages {
        let row = txn.get::<PositionRow>(rows::id_key(sender, &message.id, false))?;
        if row.is_none() {
            cost += message.content.len() as u64 + OVERHEAD_BYTES;
        }
        known.push(row.map(|PositionRow(position)| position));
    }
    if let Some(positions) = known.iter().copied().collect() {
        return Ok(Outcome { positions, ..Outcome::default() });
    }
    group.require_epoch(sender, *epoch)?;
    group.check_quota(txn, sender, cost)?;
    let (mut outcome, mut stored) = (Outcome::default(), Stored::default());
    for (message, known) in messages.iter().zip(known) {
        if known.is_none() {
            let body = Object::Inline(message.content.clone());
            let entry = group.append(txn, (sender, &message.id), (body, false), &mut stored)?;
            txn.put(rows::entry_key(entry.position), &entry);
            outcome.appended += 1;
        }
        outcome.positions.push(known.unwrap_or(group.head.position));
    }
    group.record(txn, sender, stored, retention)?;
    outcome.notices = group.notify_members(txn)?;
    Ok(outcome)
}

fn share_file(
    txn: &mut Transaction<'_>,
    group: &mut Group,
    sender: &DeviceId,
    file_id: &str,
    retention: Retention,
) -> Result<Outcome, GroupError> {
    group.require_member(sender)?;
    let key = rows::file_key(file_id);
    if txn.get::<PositionRow>(&key)?.is_none() {
        group.check_quota(txn, sender, OVERHEAD_BYTES)?;
        txn.put(&key, &PositionRow(group.head.position));
        let stored = Stored { keys: vec![key], id_keys: Vec::new(), cost: OVERHEAD_BYTES };
        group.record(txn, sender, stored, retention)?;
    }
    Ok(Outcome::default())
}

fn rearm(
    txn: &mut Transaction<'_>,
    group: &mut Group,
    device: &DeviceId,
    read_position: u64,
) -> Result<Outcome, GroupError> {
    // A notice that was sent after the read is still outstanding.
    let is_answered = |index: &usize| {
        group.notices.0[*index].is_some_and(|notice| notice.position <= read_position)
    };
    if let Some(index) = group.find(device).filter(is_answered) {
        let head = &group.head;
        let latest = if head.last_sender == *device { head.other_position } else { head.position };
        match latest > read_position {
            // The entries since the read caused no notice, because one was outstanding.
            true => group.notify_member(txn, index, None)?,
            false => group.notices.0[index] = None,
        }
    }
    Ok(Outcome::default())
}

fn leave(
    txn: &mut Transaction<'_>,
    group: &mut Group,
    device: &DeviceId,
) -> Result<Outcome, GroupError> {
    let FormerMembersRow(mut former) = txn.get(FORMER_MEMBERS_KEY)?.unwrap_or_default();
    let hash = rows::device_hash(device);
    if let Some(index) = former.iter().position(|former| former.device == hash) {
        former.remove(index);
        txn.put(FORMER_MEMBERS_KEY, &FormerMembersRow(former));
    }
    group.remove_member(device);
    Ok(Outcome::default())
}
