//! Devices of one person get copies of each other's messages.
//!
//! A link is a number in the rows of two devices. Whoever's row has it has copies sent to the other's mailbox, by the
//! way that all messages between shards take; a copy is taken in only where the row of that mailbox's device has the
//! number, too. So a link needs the consent of both, and whatever ends one of the devices ends it.

use bytes::Bytes;
use heliograph_storage::{self as storage, BlobId, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use crate::machine::devices;
use crate::{
    machine::{
        Effect, Enqueue, MessageOrigin, Outcome, RoutedMessage, SendOrder, ShardStateMachine,
        apply_context::ApplyContext,
        blobs::{BlobTracker, is_referenced},
        entities,
        mailbox::{
            dedup::{DedupMatch, DedupStatus},
            senders,
        },
        rows::{OwnershipProof, layout},
    },
    model::{DeviceId, MAX_INLINE_CONTENT_BYTES, MailboxKey, Priority, ShardId, UploadedBlob},
};

/// Links of a device: more than anybody has phones, and each message costs a copy for each.
pub const MAX_LINKS: usize = 8;

/// What may stand before the content of a copy, beside what a row has room for: the MOSA gateway needs 145 bytes.
const MAX_CONTENT_PREFIX_BYTES: usize = 256;

/// A device's side of a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRow {
    /// The number that both sides have. Random.
    pub id: u64,
    /// The other device.
    pub device: DeviceId,
    /// Its mailbox.
    pub mailbox: MailboxKey,
    /// The shard of that; `None` where both are in one.
    pub shard: Option<ShardId>,
    /// What stands before the content of each copy that the other one gets.
    pub content_prefix: Bytes,
    /// What the other one told this one when they were linked. Opaque.
    pub peer_data: Bytes,
}

/// See [`crate::machine::Command::Link`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkCommand {
    /// The device has one more link, or another one to the same device.
    Add {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// Its public key, which it has proven.
        #[serde(with = "serde_bytes")]
        public_key: [u8; 32],
        /// The link.
        link: LinkRow,
    },
    /// The device has this link no more (idempotent).
    Remove {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// The link's number.
        id: u64,
    },
}

impl LinkCommand {
    /// The mailbox of the device whose side it is.
    pub fn mailbox(&self) -> MailboxKey {
        match self {
            Self::Add { mailbox, .. } | Self::Remove { mailbox, .. } => *mailbox,
        }
    }
}

/// A copy of a message on its way to a linked device.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LinkedCopy {
    /// The link's number.
    pub link_id: u64,
    /// What is to be stored there.
    pub message: Enqueue,
}

/// See `Command::Link`.
pub(crate) fn apply<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    command: &LinkCommand,
) -> Result<Outcome, storage::Error> {
    let Some(mut device) = devices::read(ctx.rows, &command.mailbox())? else {
        return Ok(match command {
            LinkCommand::Add { .. } => Outcome::DeviceTaken,
            LinkCommand::Remove { .. } => Outcome::LinkUpdated,
        });
    };
    match command {
        LinkCommand::Add { .. } if device.ownership == OwnershipProof::Banned => {
            return Ok(Outcome::Banned);
        }
        LinkCommand::Add { public_key, .. } if device.public_key != *public_key => {
            return Ok(Outcome::DeviceTaken);
        }
        LinkCommand::Add { mailbox, link, .. } => {
            device.links.retain(|existing| existing.device != link.device);
            if device.links.len() >= MAX_LINKS {
                return Ok(Outcome::TooManyLinks);
            }
            device.links.push(link.clone());
            let mailbox = ctx.mailboxes.get_mut(ctx.rows, mailbox)?;
            mailbox.row.senders.get_or_insert_default().has_links = true;
        }
        // The mailbox learns with its next message that there are none.
        LinkCommand::Remove { id, .. } => device.links.retain(|existing| existing.id != *id),
    }
    devices::write(ctx.rows, &command.mailbox(), &device);
    Ok(Outcome::LinkUpdated)
}

/// The links of a mailbox's device.
pub(crate) fn read_links(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<Vec<LinkRow>, storage::Error> {
    Ok(devices::read(source, mailbox)?.map_or_else(Vec::new, |device| device.links))
}

impl ShardStateMachine {
    /// Sends copies of a message to the devices that are linked with its recipient.
    pub(crate) fn send_copies<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
        enqueue: &Enqueue,
    ) -> Result<(), storage::Error> {
        let links = read_links(ctx.rows, &enqueue.mailbox)?;
        if links.is_empty() {
            // They ended with the device, or were taken away.
            let row = &mut ctx.mailboxes.get_mut(ctx.rows, &enqueue.mailbox)?.row;
            if let Some(senders) = &mut row.senders {
                senders.has_links = false;
            }
        }
        // Who sent it has it.
        for link in links.iter().filter(|link| link.device != enqueue.sender) {
            let copy = RoutedMessage::LinkedCopy(make_copy(enqueue, link).into());
            let routed = entities::route(ctx.rows, link.shard, &copy)?;
            self.enqueue_copies(ctx, &routed.copies)?;
            if routed.needs_dispatch {
                ctx.emit(|| Effect::EntityMessagesPending);
            }
        }
        Ok(())
    }

    /// Takes copies in for devices that agreed to them.
    pub(crate) fn enqueue_copies<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
        copies: &[LinkedCopy],
    ) -> Result<(), storage::Error> {
        for LinkedCopy { link_id, message } in copies {
            if read_links(ctx.rows, &message.mailbox)?.iter().any(|other| other.id == *link_id) {
                let quota = self.mailbox_quota(&message.mailbox);
                let outcome = self.enqueue(ctx, message, &quota, EnqueuePath::LinkedCopy)?;
                if matches!(outcome, Outcome::MailboxFull | Outcome::TooLarge) {
                    entities::count_rejected(ctx.rows)?;
                }
            }
        }
        Ok(())
    }
}

/// How a message comes to a mailbox.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnqueuePath {
    Direct,
    /// From that of a linked device.
    LinkedCopy,
}

impl EnqueuePath {
    /// Whether its id is to be shown with a mark, and which messages hold it back.
    pub(crate) fn resolve_id_collision(
        self,
        enqueue: &Enqueue,
        duplicates: &[DedupMatch],
    ) -> (bool, Vec<(Priority, u64)>) {
        match enqueue.origin {
            // It has one.
            _ if self == Self::LinkedCopy => (false, Vec::new()),
            // As a release does that knows no marks.
            MessageOrigin::Unspecified => {
                let pending = duplicates
                    .iter()
                    .filter(|duplicate| duplicate.entry.status == DedupStatus::Pending);
                let positions =
                    pending.map(|duplicate| (duplicate.entry.priority, duplicate.entry.seq));
                (!duplicates.is_empty(), positions.collect())
            }
            _ => (
                !duplicates.is_empty() || enqueue.message_id.without_suffix().is_some(),
                Vec::new(),
            ),
        }
    }

    /// The largest content of a row.
    pub(crate) fn max_content_bytes(self) -> usize {
        match self {
            Self::Direct => MAX_INLINE_CONTENT_BYTES,
            Self::LinkedCopy => MAX_INLINE_CONTENT_BYTES + MAX_CONTENT_PREFIX_BYTES,
        }
    }

    /// Whether a message may hold a blob. A copy that stays in the shard holds the same as the message.
    pub(crate) fn can_acquire_blob(
        self,
        rows: &(impl RowsRead + ?Sized),
        (blobs, time_ms): (&BlobTracker, u64),
        uploaded: &UploadedBlob,
    ) -> Result<bool, storage::Error> {
        let is_shared = self == Self::LinkedCopy && is_referenced(rows, BlobId(uploaded.blob.id))?;
        Ok(is_shared || blobs.can_acquire(rows, time_ms, uploaded)?)
    }

    /// Whether a message stays out whose sender the mailbox does not accept.
    pub(crate) fn rejects_unaccepted_sender(
        self,
        rows: &(impl RowsRead + ?Sized),
        enqueue: &Enqueue,
    ) -> Result<bool, storage::Error> {
        match self {
            Self::Direct => Ok(enqueue.origin != MessageOrigin::Receipt),
            // The device that it was for has taken it.
            Self::LinkedCopy => {
                senders::is_blocked(rows, &enqueue.mailbox, enqueue.sender_fingerprint)
            }
        }
    }
}

/// What the other device gets of a message that this one got. A blob has no preface: that stands in the row.
fn make_copy(enqueue: &Enqueue, link: &LinkRow) -> LinkedCopy {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&enqueue.fingerprint.to_le_bytes());
    hasher.update(&enqueue.sender_fingerprint.to_le_bytes());
    hasher.update(&link.id.to_le_bytes());
    let mut fingerprint = [0; 16];
    fingerprint.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    let fingerprint = u128::from_le_bytes(fingerprint);
    let message = Enqueue {
        mailbox: link.mailbox,
        sender: enqueue.sender.clone(),
        // Its sender may have sent another one under the same id there, and learns of this one nothing.
        message_id: enqueue.message_id.with_suffix(layout::id_hash(fingerprint)),
        priority: enqueue.priority,
        ttl_ms: enqueue.ttl_ms,
        fingerprint,
        sender_fingerprint: enqueue.sender_fingerprint,
        content_fingerprint: enqueue.content_fingerprint,
        content: [&link.content_prefix[..], &enqueue.content].concat().into(),
        order: SendOrder::default(),
        blob: enqueue.blob.clone(),
        origin: enqueue.origin,
        receipt: None,
    };
    LinkedCopy { link_id: link.id, message }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::{AcceptPolicy, ContactState};

    use super::*;
    use crate::{
        machine::{
            Ban, Command, ContactsChange, EntityCommand, EntityOutcome, OutboxEpoch, ReleaseDevice,
            RoutedMessage, ShardConfig, UpdateContacts, blobs, entities, queries, rows,
            test_support::{TestShard, mailbox, message, register, with_blob},
        },
        model::{Message, Priority},
    };

    const LINK: u64 = 77;

    fn device(number: u8) -> DeviceId {
        register(number, 0, 0).device
    }

    /// One side of the link.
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

    /// Devices 1 and 2, linked with each other in one shard.
    fn shard() -> TestShard {
        let mut shard = TestShard::new(ShardConfig::default());
        for number in [1, 2, 3] {
            shard.apply_one(Command::Register(register(number, number, number.into())));
        }
        assert_eq!(shard.apply_one(add_link(1, 2, None)), Outcome::LinkUpdated);
        assert_eq!(shard.apply_one(add_link(2, 1, None)), Outcome::LinkUpdated);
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
        assert!(matches!(outcome, Outcome::Enqueued { .. }), "{outcome:?}");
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
        // It has a name of its own, by which it is found.
        let suffix = copy.message_id.suffix().unwrap();
        let found = queries::find_by_suffix(&shard.merged_rows(), &mailbox(2), suffix).unwrap();
        assert_eq!(found[0].message_id, copy.message_id);
        // What one of the two writes to the other they have both.
        send(&mut shard, 1, device(2).as_str(), "p");
        assert_eq!(pending(&shard, 2).len(), 3);
    }

    #[test]
    fn unlink_release_ban_and_revocation_stop_copies() {
        let ban = |is_banned| {
            Command::Ban(Ban { mailbox: mailbox(1), device: device(1), is_banned }.into())
        };
        let release = ReleaseDevice {
            mailbox: mailbox(1),
            device: device(1),
            public_key: [9; 32],
            requested_ms: 9,
            clears_contacts: false,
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
        assert_eq!(shard.apply_one(Command::Link(forged)), Outcome::DeviceTaken);
        let added = (3..100)
            .take_while(|other| shard.apply_one(add_link(1, *other, None)) == Outcome::LinkUpdated);
        assert_eq!(added.count(), MAX_LINKS - 1);
        assert_eq!(
            shard.apply_one(add_link(1, 2, None)),
            Outcome::LinkUpdated,
            "another one to the same device"
        );
    }

    #[test]
    fn copies_count_against_sender_share() {
        let config = ShardConfig { max_mailbox_messages: 40, ..ShardConfig::default() };
        let mut shard = TestShard::new(config);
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
        assert!((1..=10).contains(&copy_count), "a quarter: {copy_count}");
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
        // The outbox: see `docs/reference/rows.md`.
        let outbox_row =
            shard.rows.iter().find(|(key, _)| key.starts_with(b"\xff\xff\x09")).unwrap();
        let outbox_message: RoutedMessage = rows::decode(outbox_row.1).unwrap();
        let mut other = TestShard::new(ShardConfig::default());
        other.apply_one(Command::Register(register(4, 4, 1)));
        let receive = |first_seq| {
            let epoch = OutboxEpoch::default();
            let messages = vec![outbox_message.clone()];
            Command::Entities(
                EntityCommand::Receive { from: ShardId(0), epoch, first_seq, messages }.into(),
            )
        };
        other.apply_one(receive(1));
        assert_eq!(contents(&other, 4), [""; 0], "it has not agreed");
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

    /// How many blobs the shard holds, and how many it let go since this was last asked.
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
            assert_eq!(blob_counts(&mut shard), (1, 0), "the other one waits");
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
        assert_eq!(blob_counts(&mut shard), (1, 0), "it is on its way");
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
            let command =
                EntityCommand::Receive { from, epoch, first_seq: batch.first_seq, messages };
            let command = Command::Entities(command.into());
            assert!(command.references_blob());
            let outcome = other.apply_one(command);
            let Outcome::Entities(EntityOutcome::Received { last_seq }) = outcome else {
                unreachable!()
            };
            (last_seq, contents(&other, 4).len(), blob_counts(&mut other))
        };
        assert_eq!(receive(&batch.messages), (1, 1, (0, 0)), "its content is not there yet");
        let mut messages = batch.messages.clone();
        let RoutedMessage::LinkedCopy(linked_copy) = &mut messages[1] else { unreachable!() };
        linked_copy.message.blob.as_mut().unwrap().replicas = vec![4, 5];
        assert_eq!(receive(&messages), (2, 2, (1, 0)));
        assert_eq!(receive(&messages), (2, 2, (1, 0)), "once");
        acknowledge(&mut other, 4);
        assert_eq!(blob_counts(&mut other), (0, 1));

        for last_seq in [1, 2, 2] {
            let outbox_command = EntityCommand::TruncateOutbox { to: remote_shard, last_seq };
            shard.apply_one(Command::Entities(outbox_command.into()));
            assert_eq!(blob_counts(&mut shard).0, usize::from(last_seq == 1));
        }
    }
}
