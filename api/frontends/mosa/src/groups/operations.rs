//! The changes of a group that can share a transaction: everything except commits and records.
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
use heliograph_roster::Key;

use super::{
    group::{Expected, Group, GroupError, OVERHEAD_BYTES, Retention, Stored},
    rows::{self, Object, PositionRow},
};

/// A change that one device requests.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) device: DeviceId,
    pub(super) key: Key,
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
    /// Allows the next notice, because the device has read the group up to this progress.
    Rearm(u64),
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
        match &self.action {
            Action::Send(GroupSend { messages, .. }) => {
                let ids =
                    messages.iter().map(|message| rows::id_key(&self.key, &message.id, false));
                ids.chain([rows::last_sent_key(&self.key)]).collect()
            }
            Action::ShareFile(file_id) => vec![rows::file_key(file_id)],
            Action::Rearm(_) => Vec::new(),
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
    let writers =
        operations.iter().filter(|operation| !matches!(operation.action, Action::Rearm(_)));
    let users =
        writers.filter_map(|operation| Some(before.members.0[before.find(&operation.key)?].user));
    txn.prefetch(users.map(|user| RowRange::single(rows::usage_key(&user))))?;
    let (mut group, mut results) = (before.clone(), Vec::new());
    for Operation { device, key, owner, action } in operations {
        let (group, device) = (&mut group, (device, key));
        let result = match action {
            Action::Send(request) => {
                txn.on_behalf_of(*owner, |txn| send(txn, group, device, request, retention))
            }
            Action::ShareFile(file_id) => {
                txn.on_behalf_of(*owner, |txn| share_file(txn, group, device, file_id, retention))
            }
            // This stores nothing new, so a full quota must not prevent it.
            Action::Rearm(progress) => rearm(txn, group, device, *progress),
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
    sender: (&DeviceId, &Key),
    GroupSend { epoch, roster, last_sent, messages }: &GroupSend,
    retention: Retention,
) -> Result<Outcome, GroupError> {
    let (mut known, mut cost) = (Vec::new(), 0);
    for message in messages {
        let row = txn.get::<PositionRow>(rows::id_key(sender.1, &message.id, false))?;
        if row.is_none() {
            cost += message.content.len() as u64 + OVERHEAD_BYTES;
        }
        known.push(row.map(|PositionRow(position)| position));
    }
    if let Some(positions) = known.iter().copied().collect() {
        return Ok(Outcome { positions, ..Outcome::default() });
    }
    // The sender knows the entries that it repeats, even if it never got their positions.
    let last_sent =
        last_sent.map(|last_sent| known.iter().flatten().copied().fold(last_sent, u64::max));
    let sender = &group.require_current(
        txn,
        sender,
        Expected { epoch: *epoch, roster: *roster, last_sent },
    )?;
    group.check_quota(txn, &sender.user, cost)?;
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
    group.record(txn, &sender.user, stored, retention)?;
    outcome.notices = group.notify_members(txn)?;
    Ok(outcome)
}

fn share_file(
    txn: &mut Transaction<'_>,
    group: &mut Group,
    (id, key): (&DeviceId, &Key),
    file_id: &str,
    retention: Retention,
) -> Result<Outcome, GroupError> {
    let user = group.members.0[group.require_member(id, key)?].user;
    let key = rows::file_key(file_id);
    if txn.get::<PositionRow>(&key)?.is_none() {
        group.check_quota(txn, &user, OVERHEAD_BYTES)?;
        txn.put(&key, &PositionRow(group.head.position));
        let stored = Stored { keys: vec![key], id_keys: Vec::new(), cost: OVERHEAD_BYTES };
        group.record(txn, &user, stored, retention)?;
    }
    Ok(Outcome::default())
}

fn rearm(
    txn: &mut Transaction<'_>,
    group: &mut Group,
    (id, key): (&DeviceId, &Key),
    read_progress: u64,
) -> Result<Outcome, GroupError> {
    let Ok(index) = group.require_member(id, key) else { return Ok(Outcome::default()) };
    if super::read::needs_renewal(group, txn.shard_time()?) {
        group.head.used_ms = txn.shard_time()?;
    }
    // The device has shown that the mailbox is its own, and that it follows the group.
    group.members.0[index].gets_notices = true;
    // A notice that was sent after the read is still outstanding.
    if group.notices.0[index].is_none_or(|notice| notice.progress <= read_progress) {
        let head = &group.head;
        let latest =
            if head.last_sender == *id { head.other_progress } else { head.end().progress() };
        match latest > read_progress {
            // The changes since the read caused no notice, because one was outstanding.
            true => group.notify_member(txn, index, None)?,
            false => group.notices.0[index] = None,
        }
    }
    Ok(Outcome::default())
}
