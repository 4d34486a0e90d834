//! Keeps messages between shards exactly-once and in order when shards split.
//!
//! When the *sending* shard splits, both shards keep the queued messages. The child sends its
//! copies under the parent's id and numbers, so the receiver takes each message from whichever
//! shard is first. The child's new messages wait behind those copies in the same outbox.
//!
//! When the *receiving* shard splits, both shards keep the receive cursors. The sender sends each
//! batch to both, and each skips the messages that it does not own. As soon as the outbox is short,
//! the sender *forks* it: the child gets a copy with the same numbers, and new messages go to only
//! one of the two outboxes.

use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use super::{
    OutboxEpoch, RoutedMessage, layout,
    rows::{self, CountsRow, SendCursorRow},
};
use crate::{
    machine::{
        Charge, OutboxFork, Ownership, Split,
        rows::{self as shard_rows, pager::Pager},
    },
    model::{ShardId, Slot},
};

/// Maximum size of an outbox that is forked, in bytes. A fork copies the outbox in one command, so
/// the limit is that of a Raft entry.
const MAX_FORK_BYTES: usize = 1024 * 1024;

/// A part of an outbox that was queued before the shard was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InheritedPart {
    /// The shard that queued the messages.
    pub(super) from: ShardId,
    /// The outbox sequence number of the last message. The part starts after the previous part.
    pub(super) last_seq: u64,
    /// The epoch of `from` at the split.
    pub(super) epoch: OutboxEpoch,
}

/// Reads the splits that the outbox follows, oldest first. They include the shard's own splits.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn outbox_forks(source: &dyn RowsRead) -> Result<Vec<OutboxFork>, storage::Error> {
    Ok(rows::read(source, &layout::forks())?.unwrap_or_default())
}

/// Reads the inherited parts of the outbox for shard `to`, oldest first.
pub(super) fn read_inherited(
    source: &dyn RowsRead,
    to: ShardId,
) -> Result<Vec<InheritedPart>, storage::Error> {
    Ok(rows::read(source, &layout::inherited(to))?.unwrap_or_default())
}

/// Returns the outbox for a message to `slot`, or `None` if this shard owns the slot. `original` is
/// the shard that owned the slot before any split, or `None` if this shard descends from it.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn outbox_for(
    source: &dyn RowsRead,
    original: Option<ShardId>,
    slot: Slot,
) -> Result<Option<ShardId>, storage::Error> {
    let original = match original {
        Some(original) => original,
        None => match Ownership::read(source)?.0 {
            Some(row) if !row.slots.contains(&slot.0) => row.original_shard,
            _ => return Ok(None),
        },
    };
    let follow = |shard, fork: &OutboxFork| {
        if fork.parent == shard && slot >= fork.child_first_slot { fork.child } else { shard }
    };
    Ok(Some(outbox_forks(source)?.iter().fold(original, follow)))
}

/// Records the shard's own split. In the child, marks all queued messages as inherited.
pub(crate) fn record_split(
    target: &mut dyn RowsWrite,
    &Split { parent, child, child_first_slot, .. }: &Split,
    is_child: bool,
) -> Result<(), storage::Error> {
    let mut forks = outbox_forks(target)?;
    forks.push(OutboxFork { parent, child, child_first_slot });
    rows::write(target, &layout::forks(), &forks);
    if !is_child {
        return Ok(());
    }
    let (epoch, (from, end)) = (rows::read_counts(target)?.epoch, layout::send_cursor_range());
    // There is at most one cursor for each shard of the cluster.
    for (key, value) in target.scan(&from, &end, usize::from(u16::MAX))? {
        let to =
            layout::parse_send_cursor(&key).ok_or(shard_rows::corruption("send cursor key"))?;
        let cursor = shard_rows::decode::<SendCursorRow>(&value)?.for_epoch(epoch);
        let mut parts = read_inherited(target, to)?;
        parts.push(InheritedPart {
            from: parent,
            last_seq: cursor.last_seq,
            epoch: cursor.epoch(),
        });
        rows::write(target, &layout::inherited(to), &parts);
    }
    Ok(())
}

/// Applies [`super::EntityCommand::ForkOutbox`], and adds the charges of the copies to `charges`.
pub(super) fn fork_outbox(
    target: &mut dyn RowsWrite,
    counts: &mut CountsRow,
    charges: &mut Vec<Charge>,
    fork: OutboxFork,
) -> Result<(), storage::Error> {
    let (mut forks, OutboxFork { parent, child, .. }) = (outbox_forks(target)?, fork);
    if forks.iter().any(|known| known.child == child) {
        return Ok(());
    }
    let mut pager = Pager::new(layout::outbox(parent, 0), layout::outbox(parent, u64::MAX));
    let (mut queued, mut bytes) = (Vec::new(), 0);
    loop {
        let page = pager.next_page(target, usize::MAX, MAX_FORK_BYTES - bytes)?;
        bytes += page.rows.iter().map(|(_, value)| value.len()).sum::<usize>();
        if bytes > MAX_FORK_BYTES {
            return Ok(());
        }
        queued.extend(page.rows);
        if page.is_last {
            break;
        }
    }
    for (key, value) in queued {
        let (_, seq) = layout::parse_outbox(&key).ok_or(shard_rows::corruption("outbox key"))?;
        charges.extend(shard_rows::decode::<RoutedMessage>(&value)?.queue_charge());
        target.put(&layout::outbox(child, seq), value);
        counts.outbox_len += 1;
    }
    for key in [layout::send_cursor, layout::inherited] {
        if let Some(value) = target.get(&key(parent))? {
            target.put(&key(child), value);
        }
    }
    forks.push(fork);
    rows::write(target, &layout::forks(), &forks);
    Ok(())
}

shard_rows::stored_rows! {
    forks: Vec<OutboxFork>,
    inherited: Vec<InheritedPart>,
}
