//! Keeps messages that the recipient has confirmed only with a WebSocket Pong. These are called
//! *retained* messages.
//!
//! WebSocket libraries send Pongs automatically, often before the application is ready to receive
//! messages. Such an early Pong therefore does not delete a message. Instead, the message moves to
//! a separate range of storage keys.
//!
//! A retained message is not pushed again and counts only toward its network's quota. REST clients
//! can still read and acknowledge it. The message keeps its blob, its request for a delivery
//! receipt, and its entries in the indexes of message ids and expiry times.

use heliograph_storage::{self as storage, RowsRead};

use super::ShardStateMachine;
use crate::{
    machine::{
        Effect, RemovalReason,
        apply_context::ApplyContext,
        mailbox::cache::{RemovedMessage, take_message},
        rows::{self, KEY_ONLY, MessageRow, layout},
    },
    model::{MailboxKey, Priority},
};

impl ShardStateMachine {
    /// Marks one message as retained, so that it is no longer pushed but stays readable over REST.
    /// This moves its row to a separate key range. Returns `false` if the message is not pending.
    pub(super) fn retain(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        mailbox: &MailboxKey,
        position: (Priority, u64),
        retention_ms: u64,
    ) -> Result<bool, storage::Error> {
        let (priority, seq) = position;
        let value = match ctx.mailboxes.get_mut(ctx.rows, mailbox)?.unflushed.get(position) {
            Some(unflushed) => Some(unflushed.value.clone()),
            None => ctx.rows.get(&layout::message(mailbox, priority, seq))?,
        };
        let Some(value) = value else { return Ok(false) };
        self.remove_pending(ctx, mailbox, position, RemovalReason::Acknowledged)?;

        let mut row: MessageRow<'_> = rows::decode(&value)?;
        row.expires_ms = row.expires_ms.min(self.time_ms.saturating_add(retention_ms));
        let retained = rows::encode(&row, value.len());
        let bytes = row.bytes(&retained) as u64;
        ctx.rows.put(&layout::retained(mailbox, position), retained);
        ctx.rows.put(&layout::expiry(row.expires_ms, mailbox, priority, seq), KEY_ONLY);
        ctx.rows.put(&layout::id_index(mailbox, row.fingerprint, position), KEY_ONLY);

        let usage = &mut ctx.mailboxes.get_mut(ctx.rows, mailbox)?.row.retained;
        usage.count += 1;
        usage.bytes += bytes;
        Ok(true)
    }

    /// Deletes the rows of a retained message, which only a WebSocket Pong has confirmed. Returns
    /// `None` if there is no such message.
    pub(super) fn take_retained(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        mailbox: &MailboxKey,
        position: (Priority, u64),
    ) -> Result<Option<RemovedMessage>, storage::Error> {
        let usage = &mut ctx.mailboxes.get_mut(ctx.rows, mailbox)?.row.retained;
        if usage.count == 0 {
            return Ok(None);
        }
        let key = layout::retained(mailbox, position);
        let Some((removed, _)) = take_message(ctx.rows, &key, mailbox, position)? else {
            return Ok(None);
        };
        usage.count -= 1;
        usage.bytes -= removed.bytes;
        Ok(Some(removed))
    }

    /// Brings each mailbox in `eviction_queue` back within its quota. To do so, deletes messages
    /// that only a WebSocket Pong has confirmed (retained messages).
    ///
    /// Deleting a message can send a delivery receipt, and the receipt can put another mailbox over
    /// its quota. That mailbox is then added to `eviction_queue` too, so no recursion is needed.
    pub(super) fn evict_retained(
        &mut self,
        ctx: &mut ApplyContext<'_>,
    ) -> Result<(), storage::Error> {
        let reason = RemovalReason::Acknowledged;
        while let Some((mailbox, quota)) = self.eviction_queue.pop() {
            let mut items = Vec::new();
            loop {
                let row = &ctx.mailboxes.get_mut(ctx.rows, &mailbox)?.row;
                let fits = row.pending_count() + row.retained.count <= quota.max_messages
                    && row.bytes + row.retained.bytes <= quota.max_bytes;
                if fits || !row.has_retained() {
                    break;
                }
                let position = next_to_evict(ctx.rows, &mailbox)?;
                self.remove(ctx, &mailbox, position, reason)?
                    .ok_or(rows::corruption("retained message key"))?;
                items.push(position);
            }
            if !items.is_empty() {
                ctx.emit(|| Effect::Removed { mailbox, items, reason });
            }
        }
        Ok(())
    }
}

/// Chooses which retained message (confirmed only by a WebSocket Pong) to delete from a full
/// mailbox. It chooses the lowest priority first, and then the oldest message.
fn next_to_evict(
    source: &dyn RowsRead,
    mailbox: &MailboxKey,
) -> Result<(Priority, u64), storage::Error> {
    for priority in Priority::ALL.into_iter().rev() {
        let from = layout::retained(mailbox, (priority, 0));
        let found = source.scan(&from, &layout::retained_end(mailbox, priority), 1)?;
        if let Some((key, _)) = found.first() {
            return layout::parse_message_position(key)
                .ok_or(rows::corruption("retained message key"));
        }
    }
    Err(rows::corruption(
        "the mailbox's counter shows retained messages (confirmed only by a WebSocket Pong), \
         but none are stored",
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;

    use super::*;
    use crate::machine::{
        Command, CommandOutcome, Enqueue, LedgerAccount, MessageOrigin, ReceiptCommand,
        SenderShares, ShardConfig, queries, sender_hash,
        test_support::{TestShard, mailbox, message, payer, with_blob},
    };

    const NORMAL: Priority = Priority::Normal;
    const RETENTION_MS: u64 = 1_000;

    fn shard_with_quota(messages: u32, bytes: u64) -> TestShard {
        TestShard::with_quotas(|quotas| {
            (quotas.mailbox_messages, quotas.mailbox_size) = (messages, bytes);
            quotas.shares = SenderShares::UNLIMITED;
        })
    }

    fn enqueue(shard: &mut TestShard, message: Enqueue) {
        let outcome = shard.apply_one(Command::Enqueue(message));
        assert!(
            matches!(outcome, CommandOutcome::Enqueued { duplicate: false, .. }),
            "{outcome:?}"
        );
    }

    fn send(shard: &mut TestShard, id: &str) {
        enqueue(
            shard,
            Enqueue { origin: MessageOrigin::EstablishedDevice, ..message(1, "a", id, id) },
        );
    }

    fn retain(shard: &mut TestShard, to: u8, items: &[(Priority, u64)]) -> CommandOutcome {
        let (mailbox, items) = (mailbox(to), items.to_vec());
        shard.apply_one(Command::Retain { mailbox, items, retention_ms: RETENTION_MS })
    }

    fn acknowledge(shard: &mut TestShard, position: (Priority, u64)) -> CommandOutcome {
        shard.apply_one(Command::Acknowledge { mailbox: mailbox(1), items: vec![position] })
    }

    /// Returns the message ids that a REST client would receive.
    fn received(shard: &TestShard, to: u8) -> Vec<String> {
        let (rows, now_ms) = (shard.merged_rows(), shard.machine.time_ms());
        let all =
            queries::pending_messages(&rows, &mailbox(to), None, 99, usize::MAX, now_ms).unwrap();
        all.iter().map(|message| message.message_id.as_str().to_owned()).collect()
    }

    /// Returns the sequence numbers of the messages that would be pushed to a new connection, and
    /// the number of ranges that would be reported as skipped.
    fn pushed(shard: &TestShard) -> (Vec<u64>, usize) {
        let read =
            queries::read_queue(&shard.merged_rows(), &mailbox(1), NORMAL, 1, 99, 1 << 20).unwrap();
        (read.items.iter().map(|message| message.seq).collect(), read.gaps.len())
    }

    /// Builds a message that requests a receipt, which is delivered to mailbox `reply_to`.
    fn with_receipt(to: u8, reply_to: u8, id: &str) -> Enqueue {
        let receipt_message = message(reply_to, "b", &format!("receipt-{id}"), "acknowledged");
        let receipt_message = Enqueue { origin: MessageOrigin::Receipt, ..receipt_message };
        let receipt = ReceiptCommand {
            shard: None,
            message: receipt_message,
            expired_content: Bytes::from_static(b"expired"),
        };
        Enqueue {
            origin: MessageOrigin::EstablishedDevice,
            receipt: Some(receipt.into()),
            ..message(to, "a", id, "x")
        }
    }

    #[test]
    fn retained_message_is_fetchable_but_not_pushed() {
        let mut shard = TestShard::new(ShardConfig::default());
        send(&mut shard, "flushed");
        send(&mut shard, "pending");
        shard.reload();
        send(&mut shard, "unflushed");
        let items = [(NORMAL, 1), (NORMAL, 3), (NORMAL, 9)];
        assert_eq!(retain(&mut shard, 1, &items), CommandOutcome::Acknowledged { count: 2 });
        assert_eq!(retain(&mut shard, 1, &items), CommandOutcome::Acknowledged { count: 0 });
        for _ in 0..2 {
            assert_eq!(received(&shard, 1), ["flushed", "pending", "unflushed"]);
            assert_eq!(pushed(&shard), (vec![2], 0));
            shard.reload();
        }
        let fingerprint = message(1, "a", "unflushed", "").fingerprint;
        let found = queries::find_by_id(&shard.merged_rows(), &mailbox(1), fingerprint).unwrap();
        assert_eq!((found[0].seq, found[0].is_retained), (3, true));
        assert_eq!(acknowledge(&mut shard, (NORMAL, 3)), CommandOutcome::Acknowledged { count: 1 });
        assert_eq!(received(&shard, 1), ["flushed", "pending"]);
    }

    #[test]
    fn ack_of_retained_message_leaves_same_rows_as_direct_ack() {
        let [direct, retained] = [false, true].map(|retains| {
            let mut shard = TestShard::new(ShardConfig::default());
            shard.machine.set_voters(vec![BTreeSet::from([1, 2, 3])]);
            let message = Enqueue { payer: payer("a"), ..with_receipt(1, 2, "m") };
            enqueue(&mut shard, with_blob(message, 5_000, 100_000));
            if retains {
                retain(&mut shard, 1, &[(NORMAL, 1)]);
                assert_eq!(
                    shard.machine.take_released_blobs(),
                    [],
                    "a message confirmed only by a Pong should keep its blob"
                );
                assert!(shard.network_usage().disk_bytes > 100_000);
            }
            shard.reload();
            acknowledge(&mut shard, (NORMAL, 1));
            assert_eq!(shard.machine.take_released_blobs().len(), 1);
            shard.reload();
            shard.rows.scan(b"", &[0xff; 20], usize::MAX).unwrap()
        });
        assert_eq!(direct, retained);
    }

    #[test]
    fn retained_message_does_not_count_against_sender() {
        let mut shard = TestShard::with_quotas(|quotas| quotas.mailbox_messages = 10);
        send(&mut shard, "1");
        send(&mut shard, "2");
        let third =
            Enqueue { origin: MessageOrigin::EstablishedDevice, ..message(1, "a", "3", "x") };
        assert_eq!(shard.apply_one(Command::Enqueue(third.clone())), CommandOutcome::MailboxFull);
        retain(&mut shard, 1, &[(NORMAL, 1), (NORMAL, 2)]);
        let usage =
            shard.machine.usage(&shard.rows, &[LedgerAccount::user(sender_hash("a"))]).unwrap();
        assert_eq!((usage[0].messages, usage[0].bytes), (0, 0));
        enqueue(&mut shard, third);
        assert_eq!(received(&shard, 1), ["1", "2", "3"]);
    }

    #[test]
    fn retention_expires_in_shard_time_and_counts_as_ack() {
        let mut shard = TestShard::new(ShardConfig::default());
        enqueue(&mut shard, with_receipt(1, 2, "m"));
        enqueue(&mut shard, Enqueue { ttl_ms: 700, ..message(1, "a", "short-lived", "x") });
        shard.advance_to(500);
        retain(&mut shard, 1, &[(NORMAL, 1), (NORMAL, 2)]);
        let expire_at = |shard: &mut TestShard, time_ms| {
            shard.apply(time_ms, vec![Command::Expire { limit: 9 }]);
            received(shard, 1)
        };
        assert_eq!(
            expire_at(&mut shard, 700),
            ["m"],
            "a message confirmed only by a Pong should not be kept beyond its TTL"
        );
        assert_eq!(expire_at(&mut shard, 499 + RETENTION_MS), ["m"]);
        assert_eq!(received(&shard, 2), [""; 0]);
        assert_eq!(expire_at(&mut shard, 500 + RETENTION_MS), [""; 0]);
        assert_eq!(
            pushed(&shard),
            (vec![], 0),
            "messages confirmed by a Pong should not be reported as skipped when they expire"
        );
        let receipts =
            queries::pending_messages(&shard.merged_rows(), &mailbox(2), None, 9, 999, 0);
        assert_eq!(receipts.unwrap()[0].content, "acknowledged");
    }

    #[test]
    fn full_mailbox_evicts_retained_messages_and_never_pending_ones() {
        let mut shard = shard_with_quota(4, 1 << 20);
        ["pending", "old", "new"].into_iter().for_each(|id| send(&mut shard, id));
        enqueue(&mut shard, Enqueue { priority: Priority::Low, ..message(1, "a", "low", "x") });
        retain(&mut shard, 1, &[(NORMAL, 2), (NORMAL, 3), (Priority::Low, 1)]);
        send(&mut shard, "1");
        assert_eq!(received(&shard, 1), ["pending", "old", "new", "1"]);
        send(&mut shard, "2");
        assert_eq!(received(&shard, 1), ["pending", "new", "1", "2"]);
        send(&mut shard, "3");
        assert_eq!(
            shard.apply_one(Command::Enqueue(message(1, "a", "4", "x"))),
            CommandOutcome::MailboxFull
        );
        assert_eq!(received(&shard, 1), ["pending", "1", "2", "3"]);
    }

    #[test]
    fn only_accepted_message_evicts_and_only_needed_bytes() {
        let mut shard = shard_with_quota(99, 3_500);
        for id in ["1", "2", "3"] {
            enqueue(&mut shard, message(1, "a", id, &"x".repeat(1_000)));
        }
        retain(&mut shard, 1, &[(NORMAL, 1), (NORMAL, 2), (NORMAL, 3)]);
        let too_large = message(1, "a", "too large", &"x".repeat(4_000));
        assert_eq!(shard.apply_one(Command::Enqueue(too_large)), CommandOutcome::MailboxFull);
        assert_eq!(received(&shard, 1), ["1", "2", "3"]);
        enqueue(&mut shard, message(1, "a", "4", &"x".repeat(2_000)));
        assert_eq!(received(&shard, 1), ["3", "4"]);
    }

    #[test]
    fn eviction_and_receipt_chain_does_not_overflow_stack() {
        const MESSAGES: u32 = 3_000;
        let mut shard = shard_with_quota(MESSAGES, 1 << 30);
        let items: Vec<_> = (1..=u64::from(MESSAGES)).map(|seq| (NORMAL, seq)).collect();
        for (to, reply_to) in [(1, 2), (2, 1)] {
            (0..MESSAGES)
                .for_each(|id| enqueue(&mut shard, with_receipt(to, reply_to, &id.to_string())));
            retain(&mut shard, to, &items);
        }
        send(&mut shard, "one too many");
        assert_eq!(received(&shard, 2)[0], "receipt-0");
    }

    #[test]
    fn paging_returns_pending_and_retained_messages_once_and_in_order() {
        let mut shard = TestShard::new(ShardConfig::default());
        let positions: Vec<_> = Priority::ALL
            .into_iter()
            .flat_map(|priority| (1..=12).map(move |seq| (priority, seq)))
            .collect();
        for (number, &(priority, _)) in positions.iter().enumerate() {
            let content = "x".repeat(1 + number * 397 % 900);
            enqueue(
                &mut shard,
                Enqueue { priority, ..message(1, "a", &number.to_string(), &content) },
            );
        }
        let retained: Vec<_> = positions.iter().copied().filter(|(_, seq)| seq % 5 < 2).collect();
        retain(&mut shard, 1, &retained);
        for (limit, max_bytes) in [(1, usize::MAX), (7, usize::MAX), (99, 1), (99, 1_500)] {
            let mut seen = Vec::new();
            for _ in 0..positions.len() {
                let (rows, after) = (shard.merged_rows(), seen.last().copied());
                let page =
                    queries::pending_messages(&rows, &mailbox(1), after, limit, max_bytes, 0);
                seen.extend(page.unwrap().iter().map(|message| message.position()));
            }
            assert_eq!(
                seen, positions,
                "wrong messages when reading pages of at most {limit} messages and {max_bytes} \
                 bytes"
            );
        }
    }
}
