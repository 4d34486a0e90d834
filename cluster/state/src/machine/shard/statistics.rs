//! Message statistics for monitoring. They are not stored and never affect a command's result.

use heliograph_storage::{self as storage, RowsRead};

use super::ShardStateMachine;
use crate::machine::ShardBacklog;

impl ShardStateMachine {
    /// Returns the number, size and age of the pending messages. Returns `None` until
    /// [`Self::scan_backlog`] has read all mailboxes once.
    pub fn backlog(&self) -> Option<ShardBacklog> {
        self.backlog.totals()
    }

    /// Returns `true` if [`Self::scan_backlog`] has work to do.
    pub fn needs_backlog_scan(&self) -> bool {
        self.backlog.needs_scan(self.time_ms)
    }

    /// Reads a few mailboxes to complete or update [`Self::backlog`]. Returns the number of
    /// mailboxes read, or `None` if the backlog is up to date. Batches may be applied between two
    /// calls.
    ///
    /// # Errors
    /// Returns a storage error if a row is unreadable or corrupt. The next call starts the slot
    /// again.
    pub fn scan_backlog(&mut self, rows: &dyn RowsRead) -> Result<Option<usize>, storage::Error> {
        self.backlog.scan_page(rows, &self.mailboxes, self.time_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        machine::{
            Command, CommandOutcome, Enqueue, MessageCounts, ShardConfig, Split,
            rows::{self, MessageRow, layout},
            test_support::{TestShard, mailbox, message},
        },
        model::{MailboxKey, Priority, RoutingHasher, SLOT_COUNT, ShardId, Slot},
    };

    const NORMAL: Priority = Priority::Normal;

    fn scan_to_end(shard: &mut TestShard) -> ShardBacklog {
        let is_finished =
            (0..10_000).any(|_| shard.machine.scan_backlog(&shard.rows).unwrap().is_none());
        assert!(is_finished && !shard.machine.needs_backlog_scan());
        shard.machine.backlog().unwrap()
    }

    /// Computes the backlog from all message rows.
    fn expected_backlog(shard: &TestShard) -> ShardBacklog {
        let mut backlog = ShardBacklog::default();
        for (key, value) in shard.merged_rows().scan(b"", &[0xff], usize::MAX).unwrap() {
            if let Some((_, layout::MailboxRowKind::Message(_))) = layout::parse_mailbox_row(&key) {
                let row: MessageRow<'_> = rows::decode(&value).unwrap();
                backlog.messages += 1;
                backlog.bytes += row.bytes(&value) as u64;
                backlog.oldest_ms = backlog.oldest_ms.into_iter().chain([row.accepted_ms]).min();
            }
        }
        backlog
    }

    #[test]
    fn each_message_is_counted_once_when_it_arrives_and_once_when_it_leaves() {
        let mut shard = TestShard::new(ShardConfig::default());
        let send = |id| Command::Enqueue(Enqueue { ttl_ms: 500, ..message(1, "alice", id, id) });
        let counts =
            |accepted, acknowledged, expired| MessageCounts { accepted, acknowledged, expired };
        let sent = shard.apply(1, ["a", "b", "c", "a"].map(send).into());
        assert_eq!(sent.counts, counts(3, 0, 0), "a duplicate is not accepted again");

        let acknowledge = || Command::Acknowledge { mailbox: mailbox(1), items: vec![(NORMAL, 1)] };
        let retain =
            Command::Retain { mailbox: mailbox(1), items: vec![(NORMAL, 2)], retention_ms: 100 };
        let confirmed = shard.apply(2, vec![acknowledge(), acknowledge(), retain]);
        assert_eq!(confirmed.counts, counts(0, 2, 0));

        let expired = shard.apply(1_000, vec![Command::Expire { limit: 10 }]);
        assert_eq!(expired.counts, counts(0, 0, 1), "the retained message was already counted");
    }

    #[test]
    fn oldest_message_is_replaced_by_next_oldest_after_its_removal() {
        let mut shard = TestShard::new(ShardConfig::default());
        assert_eq!(shard.machine.backlog(), None);
        assert!(shard.machine.needs_backlog_scan());
        assert_eq!(scan_to_end(&mut shard), ShardBacklog::default());
        for (time_ms, id) in [(10_000, "a"), (20_000, "b"), (30_000, "c")] {
            shard.apply(time_ms, vec![Command::Enqueue(message(1, "alice", id, id))]);
        }
        let acknowledge =
            |seq| Command::Acknowledge { mailbox: mailbox(1), items: vec![(NORMAL, seq)] };
        shard.apply_one(acknowledge(2));
        assert!(!shard.machine.needs_backlog_scan(), "the oldest message is still pending");
        assert_eq!(shard.machine.backlog().unwrap().oldest_ms, Some(10_000));
        shard.apply_one(acknowledge(1));
        assert_eq!(scan_to_end(&mut shard).oldest_ms, Some(30_000));
        shard.apply_one(acknowledge(3));
        assert_eq!(shard.machine.backlog(), Some(ShardBacklog::default()));
    }

    #[test]
    fn split_shards_count_only_their_own_messages_before_cleanup() {
        for (id, messages, oldest_ms) in [(0, 1, 10_000), (1, 2, 20_000)] {
            let mut shard = TestShard::new(ShardConfig::default());
            shard.machine.set_shard(ShardId(id));
            scan_to_end(&mut shard);
            for (time_ms, to) in [(10_000, 1), (20_000, 200), (30_000, 201)] {
                shard.apply(time_ms, vec![Command::Enqueue(message(to, "alice", "id", "text"))]);
            }
            let split = Split {
                parent: ShardId(0),
                child: ShardId(1),
                first_slot: Slot(0),
                child_first_slot: Slot(SLOT_COUNT / 2),
                end_slot: SLOT_COUNT,
                hasher: RoutingHasher::new([0; 32]),
            };
            shard.apply_one(Command::Split(split));
            let backlog = shard.machine.backlog().unwrap();
            assert_eq!((backlog.messages, backlog.oldest_ms), (messages, Some(oldest_ms)));
            shard.reload();
            assert_eq!(scan_to_end(&mut shard), backlog);
        }
    }

    #[test]
    fn backlog_is_exact_when_commands_are_applied_between_scan_steps() {
        let mut shard = TestShard::new(ShardConfig::default());
        let mut sent = Vec::new();
        for step in 0..1_500_u64 {
            let random = *blake3::hash(&step.to_le_bytes()).as_bytes();
            let time_ms = step * 10_000;
            if random[0] < 170 || sent.is_empty() {
                // Use three slots with 100 mailboxes each, so that a slot has several pages.
                let mut mailbox = MailboxKey([random[1] % 3 * 100; 16]);
                mailbox.0[15] = random[2] % 100;
                let priority = Priority::ALL[usize::from(random[3] % 4)];
                let message = message(0, "alice", &step.to_string(), "text");
                let message = Enqueue { mailbox, priority, ttl_ms: 5_000_000, ..message };
                let applied = shard.apply(time_ms, vec![Command::Enqueue(message.clone())]);
                let CommandOutcome::Enqueued { seq, .. } = applied.outcomes[0] else { panic!() };
                sent.push((message, (priority, seq)));
            } else {
                let (Enqueue { mailbox, sender, message_id, .. }, position) =
                    sent.remove(usize::from(random[1]) % sent.len());
                let command = match random[2] % 4 {
                    0 => Command::Acknowledge { mailbox, items: vec![position] },
                    1 => Command::Retain { mailbox, items: vec![position], retention_ms: 50_000 },
                    2 => Command::Cancel { mailbox, position, sender, message_id },
                    _ => Command::Expire { limit: 5 },
                };
                shard.apply(time_ms, vec![command]);
            }
            if random[4] < 64 {
                shard.machine.scan_backlog(&shard.rows).unwrap();
            }
            if step % 100 == 99 {
                assert_eq!(scan_to_end(&mut shard), expected_backlog(&shard), "step {step}");
            }
            if step % 200 == 199 {
                shard.reload();
            }
        }
    }
}
