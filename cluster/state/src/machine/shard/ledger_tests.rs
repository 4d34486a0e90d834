//! Tests that stored data is charged to its owner, and that deleting the data refunds the charge.

use bytes::Bytes;
use heliograph_cluster_api::{
    ContactState,
    entities::{ChangeCause, EntityId, EntityKind, IdempotencyKey},
    storage::NetworkId,
};

use crate::{
    machine::{
        Ban, CONTACT_COST, Command, ContactsChange, Enqueue, EntityAddress, EntityChange,
        EntityCommand, LedgerAccount, Payer, Register, ShardConfig, UpdateContacts,
        entities::{change_cost, other_owners_costs},
        queries, sender_hash,
        test_support::{NETWORK, TestShard, mailbox, message, payer, register, with_blob},
    },
    model::{Priority, Slot},
};

fn write_row(request: u8, value: Option<&'static str>, payer: Option<Payer>) -> EntityChange {
    EntityChange {
        entity: EntityAddress { slot: Slot(5), id: EntityId::new(EntityKind(1), "x").unwrap() },
        cause: ChangeCause::Request(IdempotencyKey([request; 16])),
        rows: vec![("row".into(), value.map(Bytes::from))],
        payer,
        row_payers: Default::default(),
        response: Some(Bytes::new()),
        read_version: None,
        blobs: Vec::new(),
        increments: Vec::new(),
        timers: Vec::new(),
        messages: Vec::new(),
        index: None,
    }
}

fn apply(shard: &mut TestShard, change: EntityChange) {
    shard.apply_one(Command::Entities(EntityCommand::Change(change).into()));
}

#[test]
fn one_byte_chunk_is_charged_to_its_uploader_until_it_is_deleted() {
    let mut shard = TestShard::new(ShardConfig::default());
    let blob = *with_blob(message(1, "a", "1", ""), 50, 1).blob.unwrap();
    let upload =
        EntityChange { blobs: vec![("row".into(), blob)], ..write_row(1, Some("x"), payer("a")) };
    let cost = change_cost(&shard.rows, &upload).unwrap();
    assert!(cost > 16 * 1024);
    for change in
        [upload.clone(), upload, write_row(2, Some("y"), None), write_row(3, Some("z"), payer("b"))]
    {
        apply(&mut shard, change);
        shard.reload();
        let usage =
            shard.machine.usage(&shard.rows, &[LedgerAccount::user(sender_hash("a"))]).unwrap();
        assert_eq!((usage[0].disk_bytes, usage[0].file_bytes), (cost, 1));
    }
    let delete = write_row(4, None, payer("b"));
    assert_eq!(change_cost(&shard.rows, &delete).unwrap(), 0);
    apply(&mut shard, delete);
    assert!((1..4096).contains(&shard.network_usage().disk_bytes), "only idempotency keys remain");
    shard.apply(1 << 30, vec![Command::Expire { limit: 9 }]);
    assert!(shard.network_usage().is_empty());
}

#[test]
fn rows_of_one_change_are_charged_to_their_own_payers() {
    let mut shard = TestShard::new(ShardConfig::default());
    let (a, b) = (payer("a").unwrap(), payer("b").unwrap());
    let change = EntityChange {
        cause: ChangeCause::Ensure(IdempotencyKey([1; 16])),
        rows: vec![("a".into(), Some("x".into())), ("b".into(), Some(vec![0; 9000].into()))],
        row_payers: [("a".into(), a), ("b".into(), b)].into(),
        ..write_row(1, None, None)
    };
    assert_eq!(change_cost(&shard.rows, &change).unwrap(), 0);
    let costs = other_owners_costs(&change);
    apply(&mut shard, change);
    let accounts = ["a", "b"].map(|user| LedgerAccount::user(sender_hash(user)));
    let usage = shard.machine.usage(&shard.rows, &accounts).unwrap();
    assert_eq!(costs, [(a.owner, usage[0].disk_bytes), (b.owner, usage[1].disk_bytes)]);
    assert!(usage[0].disk_bytes + 8000 < usage[1].disk_bytes);
}

#[test]
fn device_and_contacts_are_charged_to_the_network_until_a_ban() {
    let mut shard = TestShard::new(ShardConfig::default());
    let first = Register { network: Some(NETWORK), ..register(1, 1, 1) };
    shard.apply_one(Command::Register(first.clone()));
    let registered = shard.network_usage();
    assert!(registered.devices == 1 && registered.disk_bytes > 1024);
    shard.apply_one(Command::Register(Register {
        network: Some(NetworkId(9)),
        ..register(1, 2, 2)
    }));
    assert_eq!(shard.network_usage(), registered, "a stranger should not move the device");
    let change = ContactsChange::Set(2, Some(ContactState::Approved));
    let update = UpdateContacts { mailbox: mailbox(1), change, key_id: None };
    shard.apply_one(Command::UpdateContacts(update.into()));
    assert_eq!(shard.network_usage().disk_bytes, registered.disk_bytes + CONTACT_COST);
    for is_banned in [true, false] {
        let device = first.device.clone();
        let ban = Ban { mailbox: mailbox(1), device, is_banned, deletes_device: !is_banned };
        shard.apply_one(Command::Ban(ban.into()));
        assert!(shard.network_usage().is_empty());
    }
    assert_eq!(queries::device_owner(&shard.rows, &mailbox(1)).unwrap(), None);
}

#[test]
fn split_divides_charges_of_devices_and_retained_messages() {
    let mut parent = TestShard::new(ShardConfig::default());
    for to in [0x70, 0x90] {
        let items = vec![(Priority::Normal, 1)];
        let commands = vec![
            Command::Register(Register { network: Some(NETWORK), ..register(to, 1, 1) }),
            Command::Enqueue(Enqueue { payer: payer("a"), ..message(to, "a", "1", "x") }),
            Command::Retain { mailbox: mailbox(to), items, retention_ms: 50 },
        ];
        parent.apply(0, commands);
    }
    let (total, sender) = (parent.network_usage(), message(0, "a", "1", "").sender);
    let found = queries::mailboxes_with_senders(
        &parent.merged_rows(),
        mailbox(0x70).slot(),
        &queries::sender_accounts(std::slice::from_ref(&sender)),
    );
    assert_eq!(found.unwrap(), [mailbox(0x70)], "a ban should find retained messages");
    for mut shard in [parent.split_in_half(), parent] {
        shard.apply_one(Command::CleanUpSplit { limit: 999 });
        let half = shard.network_usage();
        assert_eq!((half.devices, half.saturating_add(half)), (1, total));
    }
}
