//! A relay or a member that lies, and a thief who copies a store.

use heliograph_mls::{Error, EventKind, GroupStatus, Trust};

use crate::support::*;

/// Appends copies of recorded entries to the log.
fn replay(relay: &SharedRelay, group: &str, entries: &[serde_json::Value]) {
    let mut relay = relay.lock();
    for entry in entries {
        let log = relay.append("alice", group, entry.clone());
        if entry["type"] == "commit" {
            log.epoch = log.head;
        }
    }
}

#[test]
fn stolen_store_does_not_decrypt_messages_that_the_device_has_read() {
    let relay = SharedRelay::default();
    let [mut alice, mut bob] = ["alice", "bob"].map(|id| Device::new(&relay, id, &EVERYONE));
    let group = alice.create(&["bob"]);
    alice.send(&group, "Your code is 4711");
    let recorded = relay.lock().data.clone();
    let mut early_thief = bob.copy();
    assert_eq!(bob.texts(), ["Your code is 4711"]);
    let records = bob.groups.host().records.clone();
    assert!(records.values().all(|record| !record.windows(9).any(|bytes| bytes == b"Your code")));

    // The thief replays the message, with the store's session and with only its key packages.
    for has_session in [true, false] {
        relay.lock().data = recorded.clone();
        bob.groups.host().records.retain(|name, _| has_session || name == "device");
        let mut thief = bob.copy();
        thief.events.clear();
        replay(
            &relay,
            &group,
            recorded.groups[&group].entries.last().map(std::slice::from_ref).unwrap(),
        );
        assert!(thief.texts().is_empty());
        let is_unreadable = |event: &EventKind| matches!(event, EventKind::Unreadable { .. });
        assert_eq!(thief.events.iter().any(is_unreadable), has_session);
    }
    // The same recording opens with a copy from before the device read it.
    relay.lock().data = recorded;
    replay(&relay, &group, &[serde_json::json!({"type": "message", "id": "x", "content": ""})]);
    assert_eq!(early_thief.texts(), ["Your code is 4711"]);
}

#[test]
fn key_update_locks_out_a_thief_who_only_listens() {
    let (relay, group, [mut alice, mut bob, _]) = trio();
    let mut thief = bob.copy();
    run(bob.groups.update_keys(&group)).unwrap();
    alice.send(&group, "secret");
    fork(&relay, &mut thief);
    let _ = run(thief.groups.sync());
    assert!(thief.texts().is_empty() && thief.events.contains(&EventKind::Gap));
    assert_eq!(bob.texts(), ["secret"]);
}

#[test]
fn store_key_is_needed_to_open_the_store() {
    let mut host = Device::new(&SharedRelay::default(), "alice", &[]).groups.host().clone();
    assert_eq!(open(host.clone(), "eve", &[], None).err(), Some(Error::StoreCorrupt));
    host.records.clear();
    let mut groups = open(host, "alice", &[], Some(&[1; 32])).unwrap();
    run(groups.create(Some("Secret plans"), &[])).unwrap();
    let host = groups.host();
    assert!(host.records.values().all(|record| !record.windows(6).any(|bytes| bytes == b"Secret")));
    for wrong in [None, Some(&[2; 32][..])] {
        assert_eq!(open(host.clone(), "alice", &[], wrong).err(), Some(Error::WrongStoreKey));
    }
    assert_eq!(open(host.clone(), "alice", &[], Some(&[1; 32])).unwrap().list().len(), 1);
}

#[test]
fn relay_cannot_substitute_a_key_package_or_add_a_device() {
    let (relay, group, [mut alice, mut bob, _]) = trio();
    let _impostor = Device::with_key(&relay, "dave", "eve", &[]);
    let added = run(alice.groups.add(&group, &ids(&["dave"])));
    assert_eq!(added, Err(Error::ContactConflict { user: "dave".into() }));

    let _eve = Device::new(&relay, "eve", &[]);
    let list = ["bob", "eve"].map(|id| (id.to_owned(), serde_json::Value::Null));
    relay.lock().data.devices.insert("bob".into(), list.into());
    let chat = alice.create(&["bob"]);
    assert_eq!(alice.member_devices(&chat), ["alice", "bob"]);
    assert_connected(&chat, &mut [&mut alice, &mut bob]);
}

#[test]
fn member_with_a_contacts_id_and_another_key_is_neither_read_nor_written_to() {
    let (relay, group, [mut alice, mut bob, _]) = trio();
    let mut impostor = Device::with_key(&relay, "dave", "eve", &["bob"]);
    bob.groups.set_contacts(&[link_with_key("dave", "eve")]);
    run(bob.groups.add(&group, &ids(&["dave"]))).unwrap();
    impostor.try_receive().unwrap();
    impostor.send(&group, "trust me");

    assert_eq!(
        alice.try_send(&group, "secret"),
        Err(Error::ContactConflict { user: "dave".into() })
    );
    assert!(alice.texts().is_empty() && impostor.texts().is_empty());
    assert_eq!(alice.groups.info(&group).unwrap().members[3].trust, Trust::Conflict);
    run(alice.groups.remove(&group, &ids(&["dave"]))).unwrap();
    assert_connected(&group, &mut [&mut alice, &mut bob]);
    assert!(impostor.texts().is_empty());
}

/// Returns Alice, Mallory, and a device that Mallory has certified with Bob's device id.
fn mallory_with_bobs_device_id() -> (SharedRelay, [Device; 3]) {
    let relay = SharedRelay::default();
    let alice = Device::new(&relay, "alice", &["bob", "mallory"]);
    let mut mallory = Device::new(&relay, "mallory", &["alice"]);
    let mut impostor = Device::with_key(&relay, "bob", "eve", &["alice"]);
    run(impostor.groups.join_user(&link("mallory"))).unwrap();
    run(mallory.groups.add_device(&link_with_key("bob", "eve"))).unwrap();
    settle(&mut [&mut mallory, &mut impostor]);
    (relay, [alice, mallory, impostor])
}

/// Mallory lacks Bob's API key, so the relay names her as the sender of the impostor's entries.
fn attribute_to_mallory(relay: &SharedRelay, group: &str) {
    let mut relay = relay.lock();
    let entries = relay.data.groups.get_mut(group).unwrap().entries.iter_mut();
    for entry in entries.filter(|entry| entry["sender"] == "bob") {
        entry["sender"] = "mallory".into();
    }
}

fn unreadable_from_mallory(reason: &str) -> EventKind {
    EventKind::Unreadable { reason: reason.into(), device: "mallory".into() }
}

#[test]
fn message_signed_with_the_id_of_another_device_is_unreadable() {
    let (relay, [mut alice, mut mallory, mut impostor]) = mallory_with_bobs_device_id();
    let group = mallory.create(&["alice"]);
    settle(&mut [&mut alice, &mut impostor]);
    impostor.send(&group, "I am Bob");
    attribute_to_mallory(&relay, &group);
    assert_eq!(alice.texts(), ids(&[]));
    assert_eq!(alice.events.last(), Some(&unreadable_from_mallory("decryption_failed")));
    assert_connected(&group, &mut [&mut alice, &mut mallory]);
}

#[test]
fn commit_signed_with_the_id_of_another_device_is_invalid() {
    let (relay, [mut alice, mut mallory, mut impostor]) = mallory_with_bobs_device_id();
    let group = mallory.create(&["alice"]);
    settle(&mut [&mut alice, &mut impostor]);
    run(impostor.groups.update_keys(&group)).unwrap();
    attribute_to_mallory(&relay, &group);
    alice.try_receive().unwrap();
    assert!(alice.events.contains(&unreadable_from_mallory("invalid_commit")));
    assert_connected(&group, &mut [&mut alice, &mut mallory]);
}

#[test]
fn founder_with_the_id_of_another_device_is_refused_in_welcome_and_group_info() {
    let (relay, [mut alice, _, mut impostor]) = mallory_with_bobs_device_id();
    let group = impostor.create(&["alice"]);
    attribute_to_mallory(&relay, &group);
    alice.try_receive().unwrap();
    assert_eq!(alice.events, []);
    assert!(!relay.lock().data.groups[&group].access.contains_key("alice"));
}

#[test]
fn block_applies_only_to_the_sender_of_the_commit_that_caused_the_invitation() {
    for is_commit_expired in [false, true] {
        let (relay, group, [mut alice, _, mut carol]) = trio();
        let mut dave = Device::new(&relay, "dave", &EVERYONE);
        run(alice.groups.add(&group, &ids(&["dave"]))).unwrap();
        dave.try_receive().unwrap();
        run(dave.groups.update_keys(&group)).unwrap();
        let mut shared = relay.lock();
        let log = shared.data.groups.get_mut(&group).unwrap();
        log.entries = log.entries.pop().filter(|_| !is_commit_expired).into_iter().collect();
        drop(shared);

        // Without Dave's commit, the last commit that Carol has read is one of Alice.
        carol.try_receive().unwrap();
        run(carol.groups.block(&group)).unwrap();
        let blocked: Vec<_> = relay.lock().data.blocked.iter().map(|pair| pair.1.clone()).collect();
        assert_eq!(blocked, ids(if is_commit_expired { &[] } else { &["dave"] }));
    }
}

#[test]
fn replayed_welcome_for_the_last_resort_key_does_not_bring_back_old_messages_or_members() {
    let relay = SharedRelay::default();
    let [mut alice, mut bob, _] =
        ["alice", "bob", "carol"].map(|id| Device::new(&relay, id, &EVERYONE));
    relay.lock().data.packages.get_mut("bob").unwrap().0.clear();
    let group = alice.create(&["bob", "carol"]);
    alice.send(&group, "once");
    let recorded = relay.lock().data.groups[&group].entries[1..].to_vec();
    run(alice.groups.remove(&group, &ids(&["carol"]))).unwrap();
    bob.try_receive().unwrap();

    replay(&relay, &group, &recorded);
    assert_eq!(bob.texts(), ["once"]);
    assert_eq!(bob.member_devices(&group), ["alice", "bob"]);
    assert_connected(&group, &mut [&mut alice, &mut bob]);
}

#[test]
fn removed_member_cannot_return_with_the_help_of_the_relay() {
    for has_group_info in [true, false] {
        let (relay, group, [mut alice, mut bob, mut carol]) = trio();
        run(alice.groups.remove(&group, &ids(&["carol"]))).unwrap();
        bob.try_receive().unwrap();
        let mut shared = relay.lock();
        let log = shared.data.groups.get_mut(&group).unwrap();
        log.access.insert("carol".into(), (0, u64::MAX));
        log.entries.clear();
        if !has_group_info {
            log.group_info.take();
        }
        drop(shared);
        carol.send(&group, "I am back");
        alice.send(&group, "secret");
        assert_eq!(bob.texts(), ["secret"]);
        assert!(alice.texts().is_empty() && carol.texts().is_empty());
        assert_eq!(bob.member_devices(&group), ["alice", "bob"]);
    }
}

/// Gives a device a relay of its own, which starts as a copy of the shared one.
fn fork(relay: &SharedRelay, device: &mut Device) -> SharedRelay {
    let copy = SharedRelay::new(relay.lock().clone().into());
    device.groups.host().relay = copy.clone();
    copy
}

/// Makes a device restart the group on a relay of its own, and returns the restart's entry.
fn forged_restart(relay: &SharedRelay, group: &str, device: &mut Device) -> serde_json::Value {
    let copy = fork(relay, device);
    copy.lock().data.groups.clear();
    run(device.groups.add(group, &[])).unwrap();
    copy.lock().data.groups[group].entries[0].clone()
}

/// Appends an entry whose epoch makes its readers believe that they have missed commits.
fn append_after_gap(relay: &SharedRelay, group: &str, mut entry: serde_json::Value) {
    entry["id"] = "forged".into();
    let sender = entry["sender"].as_str().unwrap_or("bob").to_owned();
    let mut relay = relay.lock();
    let log = relay.append(&sender, group, entry);
    log.entries.last_mut().unwrap()["epoch"] = u32::MAX.into();
    log.epoch = log.head;
}

#[test]
fn relay_cannot_undo_a_removal_with_the_restart_of_a_member_that_missed_it() {
    let (relay, group, [mut alice, mut bob, mut carol]) = trio();
    run(alice.groups.remove(&group, &ids(&["carol"]))).unwrap();
    let restart = forged_restart(&relay, &group, &mut bob);
    relay.lock().data.groups.get_mut(&group).unwrap().access.insert("carol".into(), (0, u64::MAX));
    relay.lock().data.groups.get_mut(&group).unwrap().entries.clear();
    append_after_gap(&relay, &group, restart);

    assert_eq!(alice.try_send(&group, "secret"), Err(Error::NotAMember));
    assert_eq!(alice.groups.info(&group).unwrap().status, GroupStatus::Invited);
    // Declining sends a message to the new members, but not the one that was waiting.
    run(alice.groups.leave(&group)).unwrap();
    bob.groups.host().relay = relay;
    assert!(carol.texts().is_empty() && bob.texts().is_empty());
    assert_eq!(bob.member_devices(&group), ["bob"], "Bob could read the request to leave");
}

#[test]
fn former_member_cannot_take_over_the_id_of_a_group() {
    let (relay, group, [mut alice, _, mut carol]) = trio();
    run(alice.groups.remove(&group, &ids(&["carol"]))).unwrap();
    let restart = forged_restart(&relay, &group, &mut carol);
    let removal =
        serde_json::json!({"type": "commit", "id": "x", "content": "", "remove": ["alice"]});
    append_after_gap(&relay, &group, removal);
    append_after_gap(&relay, &group, restart);
    alice.try_receive().unwrap();
    assert_eq!(alice.groups.info(&group).unwrap().status, GroupStatus::Invited);
}

#[test]
fn every_used_key_package_is_deleted() {
    let (relay, group, [mut alice, ..]) = trio();
    let mut dave = Device::new(&relay, "dave", &EVERYONE);
    run(alice.groups.add(&group, &ids(&["dave"]))).unwrap();
    alice.send(&group, "first session");
    let recorded = relay.lock().clone();
    run(alice.groups.remove(&group, &ids(&["dave"]))).unwrap();
    run(alice.groups.add(&group, &ids(&["dave"]))).unwrap();
    relay.lock().page_entries = Some(100);
    assert_eq!(dave.texts(), ["first session"]);

    *relay.lock() = recorded;
    dave.groups.host().records.retain(|name, _| name == "device");
    dave.events.clear();
    assert!(dave.copy().texts().is_empty());
}

#[test]
#[ignore = "slow"]
fn invitations_of_strangers_are_bounded_and_do_not_keep_contacts_out() {
    let (relay, _, [mut alice, mut bob, _]) = trio();
    let mut stranger = Device::new(&relay, "stranger", &["bob"]);
    for _ in 0..102 {
        stranger.create(&["bob"]);
        bob.try_receive().unwrap();
    }
    let invitations =
        bob.events.iter().filter(|event| matches!(event, EventKind::Invitation { .. }));
    assert_eq!((invitations.count(), bob.groups.list().len()), (100, 101));
    let chat = alice.create(&["bob"]);
    assert_connected(&chat, &mut [&mut alice, &mut bob]);
}
