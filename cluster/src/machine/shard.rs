//! The state machine of a shard: devices, API keys, mailboxes.
//!
//! The Raft group's apply path owns a [`ShardMachine`]. Everything lives in rows; what nearly every
//! message changes (shard time, the deduplication table, mailboxes) is kept in memory too, as the newest
//! messages are, and written by [`ShardMachine::flush`] before rows are frozen for a checkpoint or a
//! snapshot. Until then [`ShardMachine::over`] shows readers the rows as they are. Replicas that applied
//! the same batches and then flushed hold the same rows, bit for bit.

mod arrival;
mod jumps;
mod removal;
mod retention;

use std::collections::BTreeSet;

use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use self::jumps::Jumps;
use super::{
    Bounds, Command, CommandBatch, CurrentRows, Effect, Enqueue, Limits, Outcome, Released,
    Removal, Rooms, Shares,
    blobs::Blobs,
    dedup::Dedup,
    entities::{self, EntityCommand},
    layout,
    linked::{self, Way},
    mailboxes::Mailboxes,
    room::Room,
    rows::{self, ClockRow, NumbersRow},
    senders,
    tallies::{Tallies, Tally},
    target::Target,
};
use crate::model::MailboxKey;

/// The most messages one `Expire` removes, whatever it asks for: keeps an apply below some 10 ms.
const EXPIRE_MAX: u32 = 4096;

/// Rows of entities that are due and done with for each of their commands: more than it leaves.
const RUNG_BY_EACH: usize = 2;

/// How far above their last ones a restored cluster numbers messages: more than any mailbox gets between
/// a backup and its restore (two years at 57 messages a second), and so little that clients who keep
/// numbers as doubles see two million restores.
const NUMBERS_STEP: u64 = 1 << 32;

/// What applying a batch did.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Applied {
    /// One for each command.
    pub outcomes: Vec<Outcome>,
    /// What the leader's actors have to know, in order.
    pub effects: Vec<Effect>,
}

/// See the module.
#[derive(Debug)]
pub struct ShardMachine {
    limits: Limits,
    bounds: Bounds,
    rooms: Rooms,
    tallies: Tallies,
    time_ms: u64,
    jumps: Jumps,
    /// Numbers up to this one may have been given by the cluster that this one was restored from.
    numbers_above: u64,
    dedup: Dedup,
    mailboxes: Mailboxes,
    blobs: Blobs,
    /// Messages of this batch that were refused for good: those behind them have their turn.
    refused: Vec<(u128, u16)>,
    /// Mailboxes with retained messages that grew during the current command, with their limits.
    eviction_queue: Vec<(MailboxKey, Room)>,
}

impl ShardMachine {
    /// Reads what [`ShardMachine::flush`] wrote: at start, and after a snapshot was installed.
    ///
    /// # Errors
    /// When rows cannot be read or are damaged.
    pub fn load(rows: &(impl RowsRead + ?Sized), limits: Limits) -> Result<Self, storage::Error> {
        let clock: ClockRow = match rows.get(&layout::clock())? {
            Some(value) => rows::decode(&value)?,
            None => ClockRow::default(),
        };
        let dedup = Dedup::load(rows, &limits, clock.next_part)?;
        let mailboxes = Mailboxes::default();
        let numbers_above = numbers(rows)?.above;
        let (blobs, refused) = (Blobs::default(), Vec::new());
        let (bounds, time_ms) = (Bounds::read(rows, &limits)?, clock.time_ms);
        let (rooms, tallies) = (Rooms::read(rows)?, Tallies::load(rows)?);
        Ok(Self {
            limits,
            bounds,
            rooms,
            tallies,
            time_ms,
            jumps: Jumps::load(rows)?,
            numbers_above,
            dedup,
            mailboxes,
            blobs,
            refused,
            eviction_queue: Vec::new(),
        })
    }

    /// Sets who votes in the group from here on, by their Raft ids; two sets while they change. A blob is
    /// held only if a majority has it.
    pub fn set_voters(&mut self, voters: Vec<BTreeSet<u64>>) {
        self.blobs.voters = voters;
    }

    /// The blobs that were let go since this was last called.
    pub fn take_released(&mut self) -> Vec<Released> {
        std::mem::take(&mut self.blobs.released)
    }

    /// For a restored cluster, before anything is applied: messages get numbers that the cluster it
    /// was restored from has given to none. Clients remember what they received by its number, and shards
    /// what they took in from each other.
    ///
    /// # Errors
    /// When rows cannot be read or are damaged.
    pub fn renumber(rows: &mut (impl RowsWrite + ?Sized)) -> Result<(), storage::Error> {
        let above = numbers(rows)?.above + NUMBERS_STEP;
        let row = rows::encode(&NumbersRow { above }, 16);
        rows.put(&layout::numbers(), row);
        entities::begin_epoch(rows)
    }

    /// Applies a committed batch. Between calls nobody else may change the rows.
    ///
    /// # Errors
    /// When rows cannot be read or are damaged: the replica is not to be used any further.
    pub fn apply(
        &mut self,
        rows: &mut (impl RowsWrite + ?Sized),
        batch: &CommandBatch,
    ) -> Result<Applied, storage::Error> {
        let effects = Vec::with_capacity(batch.commands.len());
        let (outcomes, effects) = self.apply_all(rows, batch, Some(effects))?;
        Ok(Applied { outcomes, effects: effects.unwrap_or_default() })
    }

    /// The same on a replica whose actors do not act: nobody would hear of the effects.
    ///
    /// # Errors
    /// As [`ShardMachine::apply`].
    pub fn follow(
        &mut self,
        rows: &mut (impl RowsWrite + ?Sized),
        batch: &CommandBatch,
    ) -> Result<(), storage::Error> {
        self.apply_all(rows, batch, None).map(drop)
    }

    fn apply_all(
        &mut self,
        rows: &mut (impl RowsWrite + ?Sized),
        batch: &CommandBatch,
        effects: Option<Vec<Effect>>,
    ) -> Result<(Vec<Outcome>, Option<Vec<Effect>>), storage::Error> {
        self.time_ms = self.time_ms.max(batch.time_ms);
        self.dedup.expire(self.time_ms, rows);
        let mut target = Target { rows, mailboxes: std::mem::take(&mut self.mailboxes), effects };
        let mut outcomes = Vec::with_capacity(batch.commands.len());
        // So forgetting keeps pace by itself. Once a batch: looking takes a page from the disk.
        let changes =
            batch.commands.iter().filter(|command| matches!(command, Command::Entities(_)));
        let due_max = RUNG_BY_EACH * changes.count();
        if due_max > 0 && entities::ring(target.rows, self.time_ms, due_max)?.is_posted {
            target.tell(|| Effect::Posted);
        }
        for command in &batch.commands {
            outcomes.push(self.apply_one(&mut target, command)?);
            self.evict_retained(&mut target)?;
        }
        self.refused = Vec::new();
        let Target { rows, mut mailboxes, effects } = target;
        mailboxes.settle(rows);
        self.tallies.grow_newcomers(std::mem::take(&mut self.blobs.newcomers_grown));
        self.tallies.settle(rows);
        self.mailboxes = mailboxes;
        Ok((outcomes, effects))
    }

    /// Writes what is kept in memory and has changed, and lets go of what can be read again. Call it
    /// before rows are frozen.
    ///
    /// # Errors
    /// None today; writing may come to read.
    pub fn flush(&mut self, rows: &mut (impl RowsWrite + ?Sized)) -> Result<(), storage::Error> {
        self.dedup.flush(rows);
        self.mailboxes.flush(rows);
        self.tallies.flush(rows);
        let clock = ClockRow { time_ms: self.time_ms, next_part: self.dedup.next_part() };
        rows.put(&layout::clock(), rows::encode(&clock, 32));
        Ok(())
    }

    /// The rows with what this machine has not written yet: what to read of them, except by those who
    /// have just flushed.
    pub fn over<'a, R: RowsRead + ?Sized>(&'a self, rows: &'a R) -> CurrentRows<'a, R> {
        CurrentRows::new(rows, &self.mailboxes)
    }

    /// Shard time, milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Bytes of messages that are not rows yet.
    pub fn fresh_bytes(&self) -> usize {
        self.mailboxes.fresh_bytes()
    }

    /// What became of a message that a sender (by its fingerprint) sent, if its id is still remembered; `None` for one
    /// that waits as well.
    pub fn left(&self, fingerprint: u128, sender: u64) -> Option<Removal> {
        let known = self.dedup.known(fingerprint, self.time_ms);
        known.iter().find(|one| one.entry.sender == sender)?.entry.status.removal()
    }

    /// Those of whom much waits, by the hashes of their ids.
    pub fn notable_senders(&self) -> Vec<(u64, Tally)> {
        self.tallies.notable()
    }

    /// What waits of these, by the hashes of their ids.
    ///
    /// # Errors
    /// When rows cannot be read or are damaged.
    pub fn stored_by(
        &self,
        rows: &(impl RowsRead + ?Sized),
        senders: &[u64],
    ) -> Result<Vec<Tally>, storage::Error> {
        senders.iter().map(|sender| self.tallies.of(rows, *sender)).collect()
    }

    /// Bytes that wait of those who had registered within a day when they sent.
    pub fn newcomers_bytes(&self) -> u64 {
        self.tallies.newcomers()
    }

    /// How many message ids are remembered, for a metric.
    pub fn remembered(&self) -> usize {
        self.dedup.len()
    }

    /// When the next message or timer is due; `Expire` is worth proposing from then on.
    ///
    /// # Errors
    /// When rows cannot be read or are damaged.
    pub fn next_expiry(
        &self,
        rows: &(impl RowsRead + ?Sized),
    ) -> Result<Option<u64>, storage::Error> {
        if self.jumps.is_catching_up() {
            return Ok(Some(self.time_ms));
        }
        let found = rows.scan(&layout::expiry_from(0), &layout::expiry_end(), 1)?;
        let entry = |key: &[u8]| layout::expiry_entry(key).ok_or(rows::damage("expiry key"));
        let written = found.first().map(|(key, _)| entry(key).map(|(due, ..)| due)).transpose()?;
        let entities = entities::next_due(rows)?;
        Ok(written.into_iter().chain(self.mailboxes.next_expiry()).chain(entities).min())
    }

    fn apply_one<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        command: &Command,
    ) -> Result<Outcome, storage::Error> {
        match command {
            Command::Register(register) => {
                super::devices::register(target, register, &self.limits, self.time_ms)
            }
            Command::RevokeKey { mailbox, key_id } => {
                super::devices::revoke(target, mailbox, *key_id)
            }
            Command::UseKey { mailbox, key_id } => {
                super::devices::use_key(target, mailbox, *key_id)
            }
            Command::Release(release) => {
                super::devices::release(target, &self.in_shard_time(release), self.time_ms)
            }
            Command::Enqueue(enqueue) => {
                self.take_turn(target, enqueue, &self.room(&enqueue.mailbox))
            }
            Command::EnqueueForNobody(enqueue) | Command::EnqueueUnregistered(enqueue) => {
                // Somebody may have come since the leader looked, and an elected one knows not all that there is.
                let is_nobody = super::devices::read(target.rows, &enqueue.mailbox)?.is_none();
                let has_shares = matches!(command, Command::EnqueueUnregistered(_));
                let room = match is_nobody {
                    true => Room::of_nobody(&self.bounds, has_shares),
                    false => self.room(&enqueue.mailbox),
                };
                self.take_turn(target, enqueue, &room)
            }
            Command::Acknowledge { mailbox, items } => self.acknowledge(target, mailbox, items),
            Command::Retain { mailbox, items, retention_ms } => {
                self.retain(target, mailbox, items, *retention_ms)
            }
            Command::Expire { limit } => {
                self.catch_up(target, (*limit).min(EXPIRE_MAX))?;
                self.expire(target, (*limit).min(EXPIRE_MAX))
            }
            Command::Clock(command) => Ok(self.adjust_clock(target.rows, *command)),
            Command::Entities(command) => self.entities(target, command),
            Command::Contacts(contacts) => {
                senders::change(target.rows, &mut target.mailboxes, contacts)
            }
            Command::Rotate(rotate) => super::devices::rotate(target, rotate, &self.limits),
            Command::Ban(ban) => super::devices::ban(target, ban, self.time_ms),
            Command::Recovery(command) => {
                super::recovery::apply(target, command, &self.limits, self.time_ms)
            }
            Command::Link(command) => linked::apply(target, command),
            Command::WriteOffBlobs(blobs) => {
                super::blobs::write_off(target.rows, blobs).map(Outcome::BlobsWrittenOff)
            }
            Command::Cancel { mailbox, place } => self.cancel(target, mailbox, *place),
            Command::Bound(bounds) => {
                self.bounds = **bounds;
                Ok(bounds.write(target.rows))
            }
            Command::Rooms(rooms) => {
                self.rooms = (**rooms).clone();
                Ok(rooms.write(target.rows))
            }
        }
    }

    pub(super) fn room(&self, mailbox: &MailboxKey) -> Room {
        let room = Room::of_device(&self.bounds, &self.limits);
        // Most shards have no such mailbox.
        let own = if self.rooms.0.is_empty() { None } else { self.rooms.0.get(mailbox) };
        room.or_own(own.copied())
    }

    fn entities<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        command: &EntityCommand,
    ) -> Result<Outcome, storage::Error> {
        let applied = entities::apply(target.rows, &mut self.blobs, self.time_ms, command)?;
        self.stamp_timers(target.rows, command, &applied.outcome)?;
        self.take_mail(target, &applied.mail)?;
        self.take_copies(target, &applied.copies)?;
        if applied.is_posted {
            target.tell(|| Effect::Posted);
        }
        if let EntityCommand::Change(change) = command
            && applied.is_changed
        {
            target.tell(|| Effect::EntityChanged { entity: change.entity.clone() });
            if let Some((index, _)) = change.index.as_deref() {
                target.tell(|| Effect::EntityChanged { entity: index.clone() });
            }
        }
        Ok(Outcome::Entities(applied.outcome))
    }

    /// Stores what the shard itself sends to its mailboxes.
    fn take_mail<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        mail: &[Enqueue],
    ) -> Result<(), storage::Error> {
        // It is said once: no share of its sender keeps it back.
        for enqueue in mail {
            let room = Room { shares: Shares::ALL, ..self.room(&enqueue.mailbox) };
            let outcome = self.enqueue(target, enqueue, &room, Way::Sent)?;
            if !matches!(outcome, Outcome::Enqueued { .. }) {
                entities::note_refused(target.rows)?;
            }
        }
        Ok(())
    }
}

fn numbers(rows: &(impl RowsRead + ?Sized)) -> Result<NumbersRow, storage::Error> {
    let row = rows.get(&layout::numbers())?;
    row.map_or(Ok(NumbersRow::default()), |value| rows::decode(&value))
}

#[cfg(test)]
#[path = "shard_test.rs"]
mod tests;
