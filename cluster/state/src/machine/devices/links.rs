//! Device links, which copy incoming messages between the devices of one user.
//!
//! Two devices are linked if their rows store the same link id. A message for one device is then
//! copied to the mailbox of the other device. If that mailbox is in another shard, the copy is sent
//! through this shard's outbox.
//!
//! A copy is stored only if the receiving device still has the same link id. Both devices must
//! therefore agree to a link, and resetting either device ends the link.

use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use crate::{
    machine::{
        CommandOutcome, LinkCommand, LinkRow,
        apply_context::ApplyContext,
        rows::{self, OwnershipProof},
    },
    model::MailboxKey,
};

/// Maximum number of links per device. 8 is more phones than a user has, and each link costs one
/// copy per message.
pub const MAX_LINKS: usize = 8;

/// Adds or removes one device's side of a link.
pub(crate) fn apply<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    command: &LinkCommand,
) -> Result<CommandOutcome, storage::Error> {
    let Some(mut device) = rows::read_device(ctx.rows, &command.mailbox())? else {
        return Ok(match command {
            LinkCommand::Add { .. } => CommandOutcome::DeviceTaken,
            LinkCommand::Remove { .. } => CommandOutcome::LinkUpdated,
        });
    };
    match command {
        LinkCommand::Add { .. } if device.ownership == OwnershipProof::Banned => {
            return Ok(CommandOutcome::Banned);
        }
        LinkCommand::Add { public_key, .. } if device.public_key != *public_key => {
            return Ok(CommandOutcome::DeviceTaken);
        }
        LinkCommand::Add { mailbox, link, .. } => {
            device.links.retain(|existing| existing.device != link.device);
            if device.links.len() >= MAX_LINKS {
                return Ok(CommandOutcome::TooManyLinks);
            }
            device.links.push(link.clone());
            let mailbox = ctx.mailboxes.get_mut(ctx.rows, mailbox)?;
            mailbox.row.senders.get_or_insert_default().has_links = true;
        }
        // Do not clear the mailbox's `has_links` flag here, even if the device has no links left.
        // The flag is cleared when the next message arrives in the mailbox.
        LinkCommand::Remove { id, .. } => device.links.retain(|existing| existing.id != *id),
    }
    rows::write_device(ctx.rows, &command.mailbox(), &device);
    Ok(CommandOutcome::LinkUpdated)
}

/// Reads the links from a mailbox's device to other devices of the same user, which receive copies
/// of its messages.
pub(crate) fn read_links(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<Vec<LinkRow>, storage::Error> {
    Ok(rows::read_device(source, mailbox)?.map_or_else(Vec::new, |device| device.links))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use heliograph_cluster_api::{AcceptPolicy, ContactState};

    use super::*;
    use crate::{
        machine::{
            Account, Ban, Command, ContactsChange, EntityCommand, EntityOutcome, OutboxEpoch,
            ReleaseDevice, RoutedMessage, ShardConfig, UpdateContacts, blobs, entities, queries,
            sender_hash,
            test_support::{TestShard, mailbox, message, register, with_blob},
        },
        model::{DeviceId, MAX_INLINE_CONTENT_BYTES, Message, Priority, ShardId},
    };

    const LINK: u64 = 77;

    fn device(number: u8) -> DeviceId {
        register(number, 0, 0).device
    }

    /// Builds the command that adds the `from` device's side of a link.
    fn add_link(from: u8, to: u8, shard: Option<ShardId>) -> Command {
        let link = LinkRow {
            id: LINK,
            device: device(to),
            mailbox: mailbox(to),
            shard,
            content_prefix: format!("for {from}: ").into(),
            peer_data: Bytes::new(),
        };
        let command = LinkCommand::Add { mailbox: mailbox(from), public_key: [from; 32], link };
        Command::Link(command.into())
    }

    /// Creates a shard with devices 1, 2 and 3, in which devices 1 and 2 are linked.
    fn shard() -> TestShard {
        let mut shard = TestShard::new(ShardConfig::default());
        for number in [1, 2, 3] {
            shard.apply_one(Command::Register(register(number, number, number.into())));
        }
        assert_eq!(shard.apply_one(add_link(1, 2, None)), CommandOutcome::LinkUpdated);
        assert_eq!(shard.apply_one(add_link(2, 1, None)), CommandOutcome::LinkUpdated);
        shard
    }

    fn pending(shard: &TestShard, to: u8) -> Vec<Message> {
        let all =
            queries::pending_messages(&shard.merged_rows(), &mailbox(to), None, 100, usize::MAX, 0);
        all.unwrap().into_iter().map(|item| (*item).clone()).collect()
    }

    fn contents(shard: &TestShard, to: u8) -> Vec<String> {
        let to_text = |item: &Message| String::from_utf8(item.content.to_vec()).unwrap();
        pending(shard, to).iter().map(to_text).collect()
    }

    fn send(shard: &mut TestShard, to: u8, sender: &str, id: &str) {
        let outcome = shard.apply_one(Command::Enqueue(message(to, sender, id, id)));
        assert!(matches!(outcome, CommandOutcome::Enqueued { .. }), "{outcome:?}");
    }

    #[test]
    fn linked_devices_receive_copies_without_loops() {
        let mut shard = shard();
        send(&mut shard, 1, "bob", "m");
        send(&mut shard, 1, "bob", "m");
        send(&mut shard, 2, "bob", "m");
        shard.reload();
        send(&mut shard, 2, "bob", "n");
        send(&mut shard, 3, "bob", "o");
        assert_eq!(contents(&shard, 1), ["m", "for 2: m", "for 2: n"]);
        assert_eq!(contents(&shard, 2), ["for 1: m", "m", "n"]);
        assert_eq!(contents(&shard, 3), ["o"]);
        let copy = &pending(&shard, 2)[0];
        assert_eq!(
            (copy.sender.as_str(), copy.message_id.without_suffix().unwrap().as_str()),
            ("bob", "m")
        );
        // The id of a copied message has a unique suffix. Check that the copy can be found by that
        // suffix.
        let suffix = copy.message_id.suffix().unwrap();
        let found = queries::find_by_suffix(&shard.merged_rows(), &mailbox(2), suffix).unwrap();
        assert_eq!(found[0].message_id, copy.message_id);
        // A message from one linked device to the other is not copied back to the sender.
        send(&mut shard, 1, device(2).as_str(), "p");
        assert_eq!(pending(&shard, 2).len(), 3);
    }

    #[test]
    fn unlink_release_ban_and_revocation_stop_copies() {
        let ban = |is_banned| {
            Command::Ban(
                Ban { mailbox: mailbox(1), device: device(1), is_banned, deletes_device: false }
                    .into(),
            )
        };
        let release = ReleaseDevice {
            mailbox: mailbox(1),
            device: device(1),
            public_key: [9; 32],
            requested_ms: 9,
        };
        let revocations: [Vec<Command>; 4] = [
            vec![Command::Link(LinkCommand::Remove { mailbox: mailbox(1), id: LINK }.into())],
            vec![Command::ReleaseDevice(release)],
            vec![ban(true), ban(false)],
            vec![Command::RevokeKey { mailbox: mailbox(1), key_id: None }],
        ];
        for commands in revocations {
            let mut shard = shard();
            commands.into_iter().for_each(|command| drop(shard.apply_one(command)));
            send(&mut shard, 1, "bob", "to 1");
            send(&mut shard, 2, "bob", "to 2");
            assert_eq!(
                (contents(&shard, 1), contents(&shard, 2)),
                (vec!["to 1".into()], vec!["to 2".into()])
            );
        }
    }

    #[test]
    fn link_requires_device_key_and_respects_limit() {
        let mut shard = shard();
        let Command::Link(mut forged) = add_link(1, 3, None) else { unreachable!() };
        if let LinkCommand::Add { public_key, .. } = &mut *forged {
            *public_key = [66; 32];
        }
        assert_eq!(shard.apply_one(Command::Link(forged)), CommandOutcome::DeviceTaken);
        let added = (3..100).take_while(|other| {
            shard.apply_one(add_link(1, *other, None)) == CommandOutcome::LinkUpdated
        });
        assert_eq!(added.count(), MAX_LINKS - 1);
        assert_eq!(
            shard.apply_one(add_link(1, 2, None)),
            CommandOutcome::LinkUpdated,
            "replacing a link should succeed at the limit"
        );
    }

    #[test]
    fn copies_count_against_sender_share() {
        let mut shard = TestShard::with_quotas(|quotas| quotas.mailbox_messages = 40);
        for number in [1, 2] {
            shard.apply_one(Command::Register(register(number, number, number.into())));
        }
        shard.apply_one(add_link(1, 2, None));
        shard.apply_one(add_link(2, 1, None));
        for number in 0..30 {
            let id = number.to_string();
            let mut spam = message(1, "mallory", &id, &id);
            spam.origin = crate::machine::MessageOrigin::EstablishedDevice;
            shard.apply_one(Command::Enqueue(spam));
            let items = pending(&shard, 1).iter().map(Message::position).collect();
            shard.apply_one(Command::Acknowledge { mailbox: mailbox(1), items });
        }
        let copy_count = pending(&shard, 2).len();
        assert!(
            (1..=10).contains(&copy_count),
            "copies from a linked device should fill at most 25% of the mailbox, but \
             {copy_count} copies were stored"
        );
    }

    #[test]
    fn copies_do_not_count_toward_cluster_wide_sender_quota() {
        let (mut shard, mut sent) = (shard(), message(1, "bob", "m~0123456789abcdef", "x"));
        sent.origin = crate::machine::MessageOrigin::EstablishedDevice;
        let (sender, accounts) = (sent.sender.clone(), [Account::user(sender_hash("bob"))]);
        let counted =
            |shard: &TestShard| shard.machine.usage(&shard.rows, &accounts).unwrap()[0].messages;
        let is_found_by_ban = |shard: &TestShard| {
            let found = queries::mailboxes_with_senders(
                &shard.merged_rows(),
                mailbox(2).slot(),
                &queries::sender_accounts(std::slice::from_ref(&sender)),
            );
            found.unwrap().contains(&mailbox(2))
        };
        shard.apply_one(Command::Enqueue(sent));
        shard.reload();
        assert_eq!((counted(&shard), is_found_by_ban(&shard)), (1, true));
        acknowledge(&mut shard, 2);
        shard.reload();
        assert_eq!((counted(&shard), is_found_by_ban(&shard)), (1, false));
        acknowledge(&mut shard, 1);
        assert_eq!(counted(&shard), 0);
    }

    #[test]
    fn copies_bypass_accept_policy_but_not_blocks() {
        let mut shard = shard();
        let contacts = |change| {
            Command::UpdateContacts(
                UpdateContacts { mailbox: mailbox(2), change, key_id: None }.into(),
            )
        };
        shard.apply_one(contacts(ContactsChange::SetPolicy(AcceptPolicy::Listed, 1)));
        send(&mut shard, 1, "bob", "m");
        let bob = message(2, "bob", "m", "m").sender_fingerprint;
        shard.apply_one(contacts(ContactsChange::Set(bob, Some(ContactState::Blocked))));
        send(&mut shard, 1, "bob", "n");
        assert_eq!(contents(&shard, 2), ["for 1: m"]);
    }

    #[test]
    fn cross_shard_copy_is_stored_once() {
        let mut shard = shard();
        let remote_shard = ShardId(5);
        shard.apply_one(add_link(1, 4, Some(remote_shard)));
        send(&mut shard, 1, "bob", "m");
        shard.reload();
        // Find the outbox row that holds the copy for the other shard. The key prefix of outbox
        // rows is documented in `docs/reference/rows.md`.
        let outbox_row =
            shard.rows.iter().find(|(key, _)| key.starts_with(b"\xff\xff\x09")).unwrap();
        let outbox_message: RoutedMessage = rows::decode(outbox_row.1).unwrap();
        let mut other = TestShard::new(ShardConfig::default());
        other.apply_one(Command::Register(register(4, 4, 1)));
        let receive = |first_seq| {
            let epoch = OutboxEpoch::default();
            let messages = vec![outbox_message.clone()];
            Command::Entities(
                EntityCommand::Receive {
                    from: ShardId(0),
                    epoch,
                    first_seq,
                    messages,
                    scope: Default::default(),
                }
                .into(),
            )
        };
        other.apply_one(receive(1));
        assert_eq!(
            contents(&other, 4),
            [""; 0],
            "a device without the link should not receive the copy"
        );
        other.apply_one(add_link(4, 1, Some(ShardId(0))));
        for _ in 0..3 {
            other.apply_one(receive(2));
        }
        assert_eq!(contents(&other, 4), ["for 1: m"]);
        assert_eq!(pending(&other, 4)[0].priority, Priority::Normal);
    }

    #[test]
    fn largest_inline_message_is_copied_with_prefix() {
        let mut shard = shard();
        let content = "x".repeat(MAX_INLINE_CONTENT_BYTES);
        shard.apply_one(Command::Enqueue(message(1, "bob", "m", &content)));
        assert_eq!(contents(&shard, 2), [format!("for 1: {content}")]);
    }

    fn acknowledge(shard: &mut TestShard, to: u8) {
        let items = pending(shard, to).iter().map(Message::position).collect();
        shard.apply_one(Command::Acknowledge { mailbox: mailbox(to), items });
    }

    /// Returns two counts: the blobs that the shard still references, and the blobs that it has
    /// released since the last call.
    fn blob_counts(shard: &mut TestShard) -> (usize, usize) {
        let referenced =
            blobs::list_blobs(&shard.merged_rows(), blobs::blob_id(0, 0), 9).unwrap().len();
        (referenced, shard.machine.take_released_blobs().len())
    }

    #[test]
    fn blob_is_released_after_last_copy_is_acknowledged() {
        for first in [1, 2] {
            let mut shard = shard();
            shard.machine.set_voters(vec![[1, 2, 3].into()]);
            let large = with_blob(message(1, "bob", "m", "x"), 50, 500_000);
            shard.apply_one(Command::Enqueue(large.clone()));
            shard.apply_one(Command::Enqueue(large));
            shard.reload();
            let [original, copy] = [1, 2].map(|to| pending(&shard, to).remove(0));
            assert_eq!((&copy.content[..], &copy.blob), (&b"for 1: "[..], &original.blob));
            assert_eq!(blob_counts(&mut shard), (1, 0));
            acknowledge(&mut shard, first);
            assert_eq!(
                blob_counts(&mut shard),
                (1, 0),
                "the blob should be kept while the other copy of the message is pending"
            );
            acknowledge(&mut shard, 3 - first);
            assert_eq!(blob_counts(&mut shard), (0, 1));
        }
    }

    #[test]
    fn blob_is_referenced_until_remote_shard_stores_copy() {
        let (mut shard, remote_shard) = (shard(), ShardId(5));
        shard.machine.set_voters(vec![[1, 2, 3].into()]);
        shard.apply_one(add_link(1, 4, Some(remote_shard)));
        shard
            .apply_one(Command::Link(LinkCommand::Remove { mailbox: mailbox(2), id: LINK }.into()));
        send(&mut shard, 1, "bob", "small");
        shard.apply_one(Command::Enqueue(with_blob(message(1, "bob", "m", "x"), 50, 500_000)));
        acknowledge(&mut shard, 1);
        assert_eq!(
            blob_counts(&mut shard),
            (1, 0),
            "the blob should be kept while a copy of the message waits in the outbox"
        );
        let batch =
            entities::queries::outbox_batch(&shard.merged_rows(), remote_shard, 9, usize::MAX)
                .unwrap();
        assert_eq!(batch.messages.len(), 2);

        let mut other = TestShard::new(ShardConfig::default());
        other.machine.set_voters(vec![[3, 4, 5].into()]);
        other.apply_one(Command::Register(register(4, 4, 1)));
        other.apply_one(add_link(4, 1, Some(ShardId(0))));
        let mut receive = |messages: &[RoutedMessage]| {
            let (from, epoch, messages) = (ShardId(0), batch.epoch, messages.to_vec());
            let command = EntityCommand::Receive {
                from,
                epoch,
                first_seq: batch.first_seq,
                messages,
                scope: Default::default(),
            };
            let command = Command::Entities(command.into());
            assert!(command.references_blob());
            let outcome = other.apply_one(command);
            let CommandOutcome::Entities(EntityOutcome::Received { last_seq }) = outcome else {
                unreachable!()
            };
            (last_seq, contents(&other, 4).len(), blob_counts(&mut other))
        };
        assert_eq!(
            receive(&batch.messages),
            (1, 1, (0, 0)),
            "the copied message should not be stored until its blob is uploaded to the \
             receiving shard"
        );
        let mut messages = batch.messages.clone();
        let RoutedMessage::LinkedCopy(linked_copy) = &mut messages[1] else { unreachable!() };
        linked_copy.message.blob.as_mut().unwrap().replicas = vec![4, 5];
        assert_eq!(receive(&messages), (2, 2, (1, 0)));
        assert_eq!(
            receive(&messages),
            (2, 2, (1, 0)),
            "a repeated batch should not be stored twice"
        );
        acknowledge(&mut other, 4);
        assert_eq!(blob_counts(&mut other), (0, 1));

        for last_seq in [1, 2, 2] {
            let outbox_command = EntityCommand::TruncateOutbox { to: remote_shard, last_seq };
            shard.apply_one(Command::Entities(outbox_command.into()));
            assert_eq!(blob_counts(&mut shard).0, usize::from(last_seq == 1));
        }
    }
}
