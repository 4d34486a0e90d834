//! What a leader tells operators of the devices of its shards, and does to those they want gone.

use std::time::Duration;

use futures_util::future::join_all;
use heliograph_contracts::{DeviceFacts, Feature};
use tokio::time::Instant;

use super::{
    service::{Service, unreadable},
    wire::{Failure, RelayAnswer},
};
use crate::{
    ShardHandle,
    machine::{Ban, Command, DeviceRow, Outcome, Standing, queries},
    model::{DeviceId, MailboxKey, SLOTS, ShardId, Slot},
};

/// Devices in one answer.
const DEVICES_MAX: usize = 500;
/// For so long messages are dropped for one request; who asks goes on with the next.
const DROPPING: Duration = Duration::from_secs(1);
/// Messages, and bytes of them, that are looked at and dropped together.
const PAGE: usize = 500;
const PAGE_BYTES: usize = 1024 * 1024;

impl Service {
    /// The slots of a shard from this one on.
    fn slots(&self, shard: ShardId, from: Slot) -> Result<Vec<Slot>, Failure> {
        let topology = self.parts.topology.borrow().clone().ok_or(Failure::NotActing)?;
        let slots = (from.0..SLOTS).map(Slot);
        Ok(slots.filter(|slot| topology.shard_of(*slot) == shard).collect())
    }

    pub(super) fn devices(
        &self,
        from: MailboxKey,
        is_single: bool,
    ) -> Result<RelayAnswer, Failure> {
        let (shard, fence) = self.acting_for(from.slot())?;
        let mut devices = Vec::new();
        if is_single {
            let row = shard.read(|rows| queries::device(rows, &from)).map_err(unreadable)?;
            let facts = row.map(|row| self.facts(&shard, &from, row)).transpose()?;
            return Ok(RelayAnswer::Devices { devices: facts.into_iter().collect(), next: None });
        }
        for slot in self.slots(fence.shard, from.slot())? {
            let first = if slot == from.slot() { from } else { slot.first_mailbox() };
            let room = DEVICES_MAX - devices.len() + 1;
            let found = shard.read(|rows| queries::devices(rows, &first, room));
            for (mailbox, row) in found.map_err(unreadable)? {
                if devices.len() == DEVICES_MAX {
                    return Ok(RelayAnswer::Devices { devices, next: Some(mailbox) });
                }
                devices.push(self.facts(&shard, &mailbox, row)?);
            }
        }
        Ok(RelayAnswer::Devices { devices, next: None })
    }

    pub(super) fn stored_by(
        &self,
        shard: ShardId,
        senders: &[u64],
    ) -> Result<RelayAnswer, Failure> {
        let (shard, _) = self.acting_in(shard)?;
        Ok(RelayAnswer::Stored(shard.stored_by(senders).map_err(unreadable)?))
    }

    fn facts(
        &self,
        shard: &ShardHandle,
        mailbox: &MailboxKey,
        row: DeviceRow,
    ) -> Result<DeviceFacts, Failure> {
        let counts = shard.read(|rows| queries::mailbox_counts(rows, mailbox));
        let counts = counts.map_err(unreadable)?;
        let is_told = self
            .parts
            .topology
            .borrow()
            .as_ref()
            .is_some_and(|topology| topology.has(Feature::NewOwners));
        let is_woken =
            is_told && shard.read(|rows| queries::is_woken(rows, mailbox)).map_err(unreadable)?;
        Ok(DeviceFacts {
            device: row.device,
            // The first bytes are its slot's.
            pseudonym: hex::encode(&mailbox.0[2..8]),
            registered_ms: shard.calendar().date(row.registered_ms),
            api_keys: u32::try_from(row.key_ids.len()).unwrap_or(u32::MAX),
            is_unused: row.standing.is_unused(),
            is_banned: row.standing == Standing::Banned,
            is_connected: !self.leases.lock().nodes_of(mailbox).is_empty(),
            messages: counts.lanes.iter().map(|lane| lane.count).sum(),
            bytes: counts.bytes,
            is_woken,
        })
    }

    pub(super) async fn ban(
        &self,
        ban: Box<Ban>,
        deadline: Instant,
    ) -> Result<RelayAnswer, Failure> {
        self.revoke(ban.mailbox, None, Command::Ban(ban), deadline).await
    }

    /// Drops what a sender has stored in a shard's mailboxes, from a slot on; answers from where to go on.
    pub(super) async fn drop_from(
        &self,
        shard: ShardId,
        (sender, from): (&DeviceId, Slot),
        deadline: Instant,
    ) -> Result<RelayAnswer, Failure> {
        let (handle, _) = self.acting_in(shard)?;
        let (until, mut dropped) = (Instant::now() + DROPPING, 0);
        for slot in self.slots(shard, from)? {
            if Instant::now() >= until {
                return Ok(RelayAnswer::Dropped(dropped, Some(slot)));
            }
            let found = handle.read(|rows| queries::with_messages_of(rows, slot, sender));
            for mailbox in found.map_err(unreadable)? {
                dropped += drop_in(&handle, mailbox, sender, deadline).await?;
            }
            // A shard has hundreds of slots, and others want its thread.
            tokio::task::yield_now().await;
        }
        Ok(RelayAnswer::Dropped(dropped, None))
    }
}

/// Drops a sender's messages in one mailbox; answers how many.
async fn drop_in(
    shard: &ShardHandle,
    mailbox: MailboxKey,
    sender: &DeviceId,
    deadline: Instant,
) -> Result<u32, Failure> {
    let (mut after, mut dropped) = (None, 0);
    loop {
        let page =
            shard.read(|rows| queries::mailbox_pending(rows, &mailbox, after, PAGE, PAGE_BYTES, 0));
        let page = page.map_err(unreadable)?;
        let Some(last) = page.last() else { return Ok(dropped) };
        after = Some(last.place());
        let theirs = page.iter().filter(|one| one.sender == *sender);
        let cancels = theirs
            .map(|one| shard.propose(Command::Cancel { mailbox, place: one.place() }, deadline));
        for outcome in join_all(cancels).await {
            match outcome {
                Ok(Outcome::Cancelled(is_gone)) => dropped += u32::from(is_gone),
                _ => return Err(Failure::Unknown),
            }
        }
    }
}
