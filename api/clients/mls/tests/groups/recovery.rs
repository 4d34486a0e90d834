//! Crashes, races, and faults of the relay and of other members.

use heliograph_mls::{Error, EventKind, GroupStatus};
use serde_json::json;

use crate::support::*;

fn commit_garbage(relay: &SharedRelay, group: &str, sender: &str) {
    let mut relay = relay.lock();
    let epoch = relay.data.groups[group].epoch;
    let body =
        json!({"id": epoch.to_string(), "epoch": epoch, "commit": "AAAA", "group_info": "AAAA"});
    relay.commit(sender, group, &body).unwrap();
}

fn expire_log(relay: &SharedRelay, group: &str) {
    relay.lock().data.groups.get_mut(group).unwrap().entries.clear();
}

#[test]
fn crash_at_any_step_of_a_send_or_commit_loses_and_repeats_nothing() {
    let (_, group, [mut alice, mut bob, _]) = trio();
    let mut sent = Vec::new();
    for steps in 0..100 {
        sent.push(format!("message {steps}"));
        let text = sent.last().unwrap();
        run(bob.groups.update_keys(&group)).unwrap();
        alice.groups.host().steps_left = steps;
        let result = alice.try_send(&group, text).and(run(alice.groups.update_keys(&group)));
        alice = alice.copy();
        // Bob's commit races with whatever Alice's crash has left unfinished.
        run(bob.groups.update_keys(&group)).unwrap();
        alice.send(&group, text);
        assert_eq!(bob.texts(), sent);
        if result.is_ok() {
            assert!(
                steps > 10 && alice.texts().is_empty() && !alice.events.contains(&EventKind::Gap)
            );
            return assert_connected(&group, &mut [&mut alice, &mut bob]);
        }
    }
    panic!("the operations never completed");
}

#[test]
fn crash_at_any_step_of_joining_and_receiving_loses_nothing() {
    let (_, _, [mut alice, mut bob, _]) = trio();
    for steps in 0..100 {
        let (group, text) = (alice.create(&["bob"]), format!("message {steps}"));
        alice.send(&group, &text);
        bob.groups.host().steps_left = steps;
        let result = bob.try_receive();
        bob = bob.copy();
        assert_eq!(bob.texts().last(), Some(&text));
        assert!(!bob.events.contains(&EventKind::Gap));
        if result.is_ok() {
            return assert!(steps > 6);
        }
    }
    panic!("receiving never completed");
}

#[test]
fn loser_of_a_commit_race_applies_its_change_in_the_next_epoch() {
    let (relay, group, [mut alice, mut bob, mut carol]) = trio();
    let mut dave = Device::new(&relay, "dave", &EVERYONE);
    // Alice's connection fails after she has read the log and stored her commit.
    alice.groups.host().steps_left = 8;
    assert!(run(alice.groups.add(&group, &ids(&["dave"]))).unwrap_err().is_retryable());
    alice.groups.host().steps_left = usize::MAX;
    run(bob.groups.remove(&group, &ids(&["carol"]))).unwrap();
    run(alice.groups.add(&group, &ids(&["dave"]))).unwrap();
    assert_connected(&group, &mut [&mut alice, &mut bob, &mut dave]);
    assert!(carol.texts().is_empty());
}

#[test]
fn device_rejoins_by_itself_after_the_log_has_expired() {
    let (relay, group, [mut alice, mut bob, mut carol]) = trio();
    let mut dave = Device::new(&relay, "dave", &EVERYONE);
    run(alice.groups.add(&group, &ids(&["dave"]))).unwrap();
    alice.send(&group, "expires");
    run(alice.groups.sync()).unwrap();
    bob.try_receive().unwrap();
    expire_log(&relay, &group);

    carol.send(&group, "back");
    assert!(carol.texts().is_empty() && carol.events.contains(&EventKind::Gap));
    assert_eq!(alice.texts(), ["back"]);
    // Dave's Welcome has expired too.
    assert_connected(&group, &mut [&mut alice, &mut bob, &mut carol, &mut dave]);
    assert!(!alice.events.contains(&EventKind::Gap));
}

#[test]
fn device_that_is_behind_asks_the_app_before_it_trusts_an_unknown_member() {
    let (relay, group, [mut alice, _, mut carol]) = trio();
    let mut dave = Device::new(&relay, "dave", &EVERYONE);
    run(alice.groups.add(&group, &ids(&["dave"]))).unwrap();
    dave.try_receive().unwrap();
    run(dave.groups.update_keys(&group)).unwrap();
    alice.try_receive().unwrap();
    expire_log(&relay, &group);
    carol.try_receive().unwrap();
    assert_eq!(carol.groups.info(&group).unwrap().status, GroupStatus::Invited);
    run(carol.groups.accept(&group)).unwrap();
    assert_connected(&group, &mut [&mut alice, &mut carol, &mut dave]);
}

#[test]
fn group_restarts_after_an_invalid_commit_and_offline_members_miss_nothing() {
    for commits in 1..=2 {
        let (relay, group, [mut alice, mut bob, mut carol]) = trio();
        alice.send(&group, "before");
        (0..commits).for_each(|_| commit_garbage(&relay, &group, "carol"));
        alice.send(&group, "after");
        assert_eq!(bob.texts(), ["before", "after"]);
        let reason = "invalid_commit".into();
        assert!(bob.events.contains(&EventKind::Unreadable { reason, device: "carol".into() }));
        assert_connected(&group, &mut [&mut alice, &mut bob, &mut carol]);
    }
}

#[test]
fn removal_survives_a_restore_of_the_relay() {
    for is_group_in_backup in [true, false] {
        let (relay, group, [mut alice, mut bob, mut carol]) = trio();
        let mut backup = relay.lock().data.clone();
        // The relay discards single-use key packages in a restore.
        backup.packages.values_mut().for_each(|stock| stock.0.clear());
        backup.groups.retain(|_, _| is_group_in_backup);
        run(alice.groups.remove(&group, &ids(&["carol"]))).unwrap();
        relay.lock().data = backup;

        // Bob never saw the removal, so his device continues or restarts the group with Carol.
        run(bob.groups.update_keys(&group)).unwrap();
        carol.try_receive().unwrap();
        alice.send(&group, "secret");
        assert_eq!(bob.texts(), ["secret"]);
        assert_connected(&group, &mut [&mut alice, &mut bob]);
        assert!(carol.texts().is_empty());
        assert_eq!(bob.member_devices(&group), ["alice", "bob"]);
    }
}

#[test]
fn expired_group_is_created_again_only_for_a_new_message() {
    let (relay, group, [mut alice, mut bob, mut carol]) = trio();
    relay.lock().data.groups.clear();
    run(alice.groups.sync()).unwrap();
    assert!(relay.lock().data.groups.is_empty());
    assert_connected(&group, &mut [&mut bob, &mut alice, &mut carol]);
}

#[test]
fn rate_limit_for_an_invitation_does_not_hold_up_the_group() {
    let (relay, group, [mut alice, mut bob, _]) = trio();
    let _dave = Device::new(&relay, "dave", &EVERYONE);
    relay.lock().is_limiting_invitations = true;
    assert_eq!(run(alice.groups.add(&group, &ids(&["dave"]))).unwrap_err().code(), "rate_limited");
    run(alice.groups.remove(&group, &ids(&["carol"]))).unwrap();
    assert_connected(&group, &mut [&mut alice, &mut bob]);
}

#[test]
fn device_learns_of_its_removal_and_return_after_both_have_expired() {
    let (relay, group, [mut alice, _, mut carol]) = trio();
    run(alice.groups.remove(&group, &ids(&["carol"]))).unwrap();
    expire_log(&relay, &group);
    carol.try_receive().unwrap();
    assert_eq!(carol.events.last(), Some(&EventKind::Removed));

    run(alice.groups.add(&group, &ids(&["carol"]))).unwrap();
    expire_log(&relay, &group);
    assert_connected(&group, &mut [&mut carol, &mut alice]);
}

#[test]
fn damaged_record_is_named_and_the_device_returns_without_it() {
    let (_, group, [mut alice, mut bob, _]) = trio();
    let mut host = bob.groups.host().clone();
    let (name, record) = host.records.pop_last().unwrap();
    let mut damaged = record.to_vec();
    damaged[record.len() / 2] ^= 1;
    host.records.insert(name.clone(), damaged.into());
    assert_eq!(
        open(host, "bob", &[], None).err(),
        Some(Error::RecordCorrupt { name: name.clone() })
    );

    bob.groups.host().records.remove(&name);
    bob = bob.copy();
    alice.send(&group, "Are you there?");
    assert_connected(&group, &mut [&mut alice, &mut bob]);
}
