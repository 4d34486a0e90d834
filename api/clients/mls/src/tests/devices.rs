//! Users with several devices, and thieves who steal one.

use heliograph_roster::Change;

use super::{attacker::*, support::*};
use crate::{Author, Backup, Notice};

fn removed(device: &str) -> Author {
    Author { sender: None, removed_by: Some(user(device)), device: device.into() }
}

#[test]
fn new_device_joins_existing_and_later_groups_while_all_others_are_offline() {
    let (relay, group, [mut alice, mut bob, mut carol]) = trio();
    let mut tablet = Device::new(&relay, "bob-tablet");
    assert_eq!(tablet.groups.user(), Some(user("bob")));
    assert_eq!(tablet.info(&group).status, GroupStatus::Active);
    let entries = relay.lock().data.groups[&group].entries.len();
    settle(&mut [&mut tablet]);
    assert_eq!(relay.lock().data.groups[&group].entries.len(), entries, "it restarts only to send");
    tablet.send(&group, "from the tablet");
    alice.try_receive().unwrap();
    assert_eq!(alice.messages(), [(Some(user("bob")), "from the tablet".into())]);
    assert_connected(&group, &mut [&mut alice, &mut bob, &mut carol, &mut tablet]);
    assert_eq!(tablet.info(&group).name.unwrap(), "Hike");

    // One device accepts for the user.
    tablet.accepts = false;
    relay.lock().elapsed_ms += MINUTE_MS;
    let later = alice.create(&["bob"]);
    assert_connected(&later, &mut [&mut alice, &mut bob, &mut tablet]);
    run(tablet.groups.leave(&group)).unwrap();
    settle(&mut [&mut bob, &mut alice]);
    assert_eq!(bob.info(&group).status, GroupStatus::Removed);
    assert_eq!(alice.listed(&group), ["alice", "carol"]);
}

#[test]
fn device_needs_the_phrase_of_its_own_user() {
    let relay = SharedRelay::default();
    let mut device = Device::unlinked(&relay, "alice");
    assert_eq!(run(device.groups.create(None, &[])), Err(Error::NoUser));
    let phrase = crate::generate_phrase();
    let (_, rest) = phrase.split_once(' ').unwrap();
    assert_eq!(run(device.groups.link(rest)), Err(Error::InvalidPhrase));
    run(device.groups.link(&format!(" {} ", phrase.to_uppercase()))).unwrap();
    assert_eq!(run(device.groups.link(&crate::generate_phrase())), Err(Error::WrongPhrase));
    let secret = crate::phrase::UserSecrets::from_phrase(&phrase).unwrap().signing.to_bytes();
    let has = |record: &Bytes, part: &[u8]| record.windows(part.len()).any(|bytes| bytes == part);
    assert!(
        !device
            .groups
            .host()
            .records
            .values()
            .any(|record| has(record, &secret) || has(record, rest.as_bytes()))
    );
}

#[test]
fn thief_can_neither_link_a_device_nor_outlast_the_removal() {
    let (relay, group, [mut laptop, mut bob, _]) = trio();
    let mut phone = Device::new(&relay, "alice-phone");
    let mut own = Device::new(&relay, "thief");
    assert_eq!(
        run(laptop.groups.remove_device(&phrase("thief"), "alice-phone")),
        Err(Error::WrongPhrase)
    );
    let mut spy = spy(&relay, &mut [&mut laptop, &mut own]);

    // The thief signs with the stolen key, to link his own device and to remove Alice's phone.
    let [_, removal] = device_records("alice-phone");
    relay.lock().is_lenient = true;
    for forged in [addition("alice-thief"), removal].map(|record| forge(&record, "alice")) {
        assert_rejects_record(&mut bob, &group, "alice", Change::Device(forged.clone()));
        let genuine = relay.lock().data.users.clone();
        relay.lock().data.users.get_mut(&user("alice")).unwrap().insert(forged).unwrap();
        relay.lock().elapsed_ms += MINUTE_MS;
        assert_eq!(run(bob.groups.update_keys(&group)), Err(Error::InvalidResponse));
        assert_eq!(run(phone.groups.devices()), Err(Error::InvalidResponse));
        relay.lock().data.users = genuine;
    }
    relay.lock().is_lenient = false;

    phone.remove_device("alice");
    let devices = run(phone.groups.devices()).unwrap();
    assert_eq!(devices.iter().map(|device| &device.id).collect::<Vec<_>>(), ["alice-phone"]);
    assert_eq!(laptop.try_send(&group, "as Alice").unwrap_err().code(), "device_removed");
    // The relay helps the thief, who ignores the roster.
    let mut session = session_of(&mut laptop, &group).unwrap();
    post_message(&relay, &group, "alice", &encrypt(&mut session, "alice", "as Alice"));
    let others = ["alice-phone", "bob", "carol"];
    let mut session = post_restart(&relay, &group, "alice", &others, &others);
    post_message(&relay, &group, "alice", &encrypt(&mut session, "alice", "as Alice again"));
    spy.keep("alice", session);

    bob.send(&group, "secret");
    assert!(bob.texts().is_empty() && !spy.can_read(&relay, "secret"));
    assert_eq!(phone.texts(), ["secret"]);
}

#[test]
fn removed_phone_does_not_pass_as_its_owner_to_a_user_outside_her_groups() {
    let relay = SharedRelay::default();
    let [mut stolen, mut laptop, mut dave] =
        ["alice", "alice-laptop", "dave"].map(|id| Device::new(&relay, id));
    let before = relay.lock().data.users.clone();
    laptop.remove_device("alice");
    // The relay serves the removed phone, whose client must not see the removal.
    let after = std::mem::replace(&mut relay.lock().data.users, before);
    let chat = run(stolen.groups.create_direct(user("dave"))).unwrap().id;
    stolen.send(&chat, "Send me money");
    relay.lock().data.users = after;
    let mut spy = spy(&relay, &mut [&mut stolen]);

    dave.try_receive().unwrap();
    let author = Author { sender: None, removed_by: Some(user("alice")), device: "alice".into() };
    assert!(dave.has_event(&EventKind::Invitation { author }));
    assert_eq!(dave.messages(), [(None, "Send me money".into())]);
    dave.send(&chat, "secret");
    assert!(!spy.can_read(&relay, "secret"));
    assert_eq!(laptop.texts(), ["secret"]);
}

#[test]
fn removed_phone_does_not_pass_as_its_owner_to_a_member_who_joins_later() {
    let (relay, group, [mut bob, mut stolen, _]) = group_of(["bob", "alice", "carol"]);
    let [mut laptop, mut dave] = ["alice-laptop", "dave"].map(|id| Device::new(&relay, id));
    // Dave can learn of the removal only from records that are older than his membership.
    relay.lock().hides_removals = true;
    laptop.remove_device("alice");
    bob.add(&group, "dave");
    assert_rejects_record(&mut dave, &group, "alice", Change::Device(addition("alice")));

    let mut session = post_restart(&relay, &group, "alice", &["dave"], &["dave"]);
    post_message(&relay, &group, "alice", &encrypt(&mut session, "alice", "in the group"));
    let chat = run(stolen.groups.create_direct(user("dave"))).unwrap().id;
    stolen.send(&chat, "in a new chat");
    dave.try_receive().unwrap();
    assert_eq!(dave.messages(), [(None, "in a new chat".into())]);
    laptop.confirm(&group).unwrap();
    assert_connected(&group, &mut [&mut bob, &mut laptop, &mut dave]);
}

#[test]
fn old_addition_of_a_removed_phone_does_not_get_it_into_a_later_group() {
    for hides_removal in [false, true] {
        let (relay, _, [mut stolen, mut bob, _]) = trio();
        let [mut laptop, mut dave] = ["alice-laptop", "dave"].map(|id| Device::new(&relay, id));
        let mut spy = spy(&relay, &mut [&mut stolen]);
        relay.lock().hides_removals = hides_removal;
        laptop.remove_device("alice");
        // Bob learns of the removal in the first group. Dave can learn of it only from the relay.
        bob.try_receive().unwrap();
        let later = bob.create(&["alice", "dave"]);
        settle(&mut [&mut laptop, &mut dave, &mut bob]);
        sign_record(&relay, &later, "alice", Change::Device(addition("alice"))).unwrap();

        if hides_removal { &mut bob } else { &mut dave }.send(&later, "secret");
        assert!(!spy.can_read(&relay, "secret"));
        assert_eq!(laptop.texts(), ["secret"]);
        assert_eq!(laptop.listed(&later), ["bob", "alice-laptop", "dave"]);
    }
}

#[test]
fn removal_of_a_device_survives_a_restore_after_which_the_owner_links_another() {
    let (relay, group, [mut stolen, mut bob, _]) = trio();
    let mut laptop = Device::new(&relay, "alice-laptop");
    let mut spy = spy(&relay, &mut [&mut stolen]);
    let backup = relay.lock().data.users.clone();
    laptop.remove_device("alice");
    relay.lock().data.users = backup;

    // The laptop is lost too. The new tablet learns of the removal from the roster.
    let mut tablet = Device::new(&relay, "alice-tablet");
    let devices = run(tablet.groups.devices()).unwrap();
    assert_eq!(
        devices.iter().map(|device| &device.id).collect::<Vec<_>>(),
        ["alice-tablet", "alice-laptop"]
    );
    assert!(relay.lock().data.users[&user("alice")].get(&key("alice")).unwrap().is_removal());
    // The removed device has used admin rights.
    assert!(tablet.info(&group).needs_review);
    tablet.confirm(&group).unwrap();
    tablet.send(&group, "secret");
    assert!(!spy.can_read(&relay, "secret"));
    assert_eq!(bob.texts(), ["secret"]);
}

#[test]
fn removal_of_a_device_survives_a_restore_that_also_takes_it_out_of_the_roster() {
    let (relay, group, [mut bob, mut stolen, _]) = group_of(["bob", "alice", "carol"]);
    let mut laptop = Device::new(&relay, "alice-laptop");
    let (mut spy, backup) = (spy(&relay, &mut [&mut stolen]), relay.lock().data.clone());
    laptop.remove_device("alice");
    bob.try_receive().unwrap();
    relay.lock().restore(&backup);
    relay.lock().elapsed_ms += MINUTE_MS;

    // The laptop is lost too, and the tablet's record takes the position of the removal.
    let mut tablet = Device::new(&relay, "alice-tablet");
    assert!(tablet.listed(&group).contains(&"alice".into()));
    assert_eq!(bob.try_send(&group, "from Bob"), Err(Error::GroupEnded(EndReason::RosterConflict)));
    // Bob has uploaded the removal again, so the tablet applies it to the restored roster.
    tablet.try_receive().unwrap();
    tablet.confirm(&group).unwrap();
    tablet.send(&group, "from the tablet");
    assert!(!tablet.listed(&group).contains(&"alice".into()));
    let next = bob.create(&["alice"]);
    assert_connected(&next, &mut [&mut bob, &mut tablet]);
    spy.listen(&relay);
    assert!(spy.texts.is_empty());
}

#[test]
fn recovering_user_gets_no_backup_that_a_removed_device_has_signed() {
    let (relay, group, [mut stolen, ..]) = trio();
    let mut laptop = Device::new(&relay, "alice-laptop");
    run(laptop.groups.set_backup(b"contacts")).unwrap();
    run(stolen.groups.set_backup(b"the thief's contacts")).unwrap();
    laptop.remove_device("alice");
    let link = |id| {
        let mut device = Device::unlinked(&relay, id);
        (run(device.groups.link(&phrase("alice"))).unwrap(), device.groups.list())
    };
    let (backups, groups) = link("alice-new");
    assert_eq!(backups, [Backup { device: "alice-laptop".into(), data: b"contacts"[..].into() }]);
    assert_eq!(groups[0].id, group);

    // The relay serves the thief's backup as that of each current device.
    let forged = relay.lock().data.backups[&(user("alice"), key("alice"))].clone();
    relay.lock().data.backups.values_mut().for_each(|backup| *backup = forged.clone());
    assert_eq!(link("alice-newer").0, []);
}

#[test]
fn device_that_states_the_mailbox_of_another_user_gets_none_of_its_rights() {
    let (relay, group, [mut alice, mut bob, _]) = group_of(["alice", "bob", "mallory"]);
    let secrets = crate::phrase::UserSecrets::from_phrase(&phrase("mallory")).unwrap();
    let claimed =
        heliograph_roster::DeviceRecord::addition(&secrets.signing, &secret("x"), "bob").unwrap();
    sign_record(&relay, &group, "mallory", Change::Device(claimed.clone())).unwrap();
    assert_connected(&group, &mut [&mut alice, &mut bob]);
    sign_record(
        &relay,
        &group,
        "mallory",
        Change::Device(claimed.removal(&secrets.signing).unwrap()),
    )
    .unwrap();
    assert_connected(&group, &mut [&mut alice, &mut bob]);
    assert!(alice.messages().iter().all(|(sender, _)| *sender == Some(user("bob"))));
}

#[test]
fn removed_phone_does_not_pass_as_its_owner_after_it_has_left_the_group() {
    let relay = SharedRelay::default();
    let [mut stolen, mut laptop, mut dave] =
        ["alice", "alice-laptop", "dave"].map(|id| Device::new(&relay, id));
    let chat = run(stolen.groups.create_direct(user("dave"))).unwrap().id;
    stolen.send(&chat, "Send me money");
    run(stolen.groups.leave(&chat)).unwrap();
    laptop.remove_device("alice");
    dave.accepts = false;
    dave.try_receive().unwrap();
    run(dave.groups.sync()).unwrap();
    run(dave.groups.accept(&chat)).unwrap();
    dave.try_receive().unwrap();
    assert_eq!(dave.messages(), [(None, "Send me money".into())]);
}

#[test]
fn removal_of_a_device_that_fails_offline_is_completed_by_the_next_sync() {
    let (relay, _, [mut alice, ..]) = trio();
    let _stolen = Device::new(&relay, "alice-phone");
    alice.try_receive().unwrap();
    alice.groups.host().is_offline = true;
    assert!(
        run(alice.groups.remove_device(&phrase("alice"), "alice-phone"))
            .unwrap_err()
            .is_retryable()
    );
    alice.groups.host().is_offline = false;
    run(alice.copy().groups.sync()).unwrap();
    assert!(relay.lock().data.users[&user("alice")].get(&key("alice-phone")).unwrap().is_removal());
}

#[test]
fn device_that_has_lost_its_store_can_be_linked_after_a_wrong_phrase() {
    let (relay, group, [_, mut bob, _]) = trio();
    let mut alice = Device::unlinked(&relay, "alice");
    assert_eq!(run(alice.groups.link(&phrase("eve"))), Err(Error::WrongPhrase));
    let mut alice = alice.copy();
    run(alice.groups.link(&phrase("alice"))).unwrap();
    assert_connected(&group, &mut [&mut alice, &mut bob]);
}

#[test]
fn acceptance_by_a_removed_device_does_not_pass_as_its_owners() {
    let relay = SharedRelay::default();
    let [mut bob, _stolen] = ["bob", "alice"].map(|id| Device::new(&relay, id));
    let group = bob.create(&["alice"]);
    sign_record(&relay, &group, "alice", Change::Accept).unwrap();
    Device::new(&relay, "alice-laptop").remove_device("alice");
    relay.lock().elapsed_ms += 2 * MINUTE_MS;

    bob.try_receive().unwrap();
    let author = Author { sender: None, removed_by: Some(user("alice")), device: "alice".into() };
    let change = ChangeKind::Accepted;
    assert!(bob.has_event(&EventKind::Change { author, change, user: user("alice") }));
}

#[test]
fn old_addition_that_another_member_lists_does_not_pass_as_its_owners() {
    let (relay, group, [mut alice, mut bob, _]) = group_of(["alice", "bob", "mallory"]);
    let [_stolen, mut laptop] = ["dave", "dave-laptop"].map(|id| Device::new(&relay, id));
    laptop.remove_device("dave");
    alice.add(&group, "dave");
    sign_record(&relay, &group, "mallory", Change::Device(addition("dave"))).unwrap();

    bob.try_receive().unwrap();
    let (author, change) = (removed("dave"), ChangeKind::DeviceAdded);
    assert!(bob.has_event(&EventKind::Change { author, change, user: user("dave") }));
}

#[test]
fn relay_cannot_make_a_device_that_is_not_listed_yet_forget_a_removal() {
    let (relay, group, [mut alice, _, mut mallory]) = group_of(["alice", "bob", "mallory"]);
    let mut spy = spy(&relay, &mut [&mut mallory]);
    let before = relay.lock().data.groups.clone();
    alice.remove(&group, "mallory");

    // The tablet verifies the whole roster, but its own record does not reach the relay.
    relay.lock().data.backups.clear();
    let mut tablet = Device::new(&relay, "alice-tablet");
    let notice = Notice::Group { group_id: group };
    for _ in 0..10 {
        if tablet.groups.info(&group).is_err() {
            tablet.groups.host().steps_left = 2;
            run(tablet.groups.handle_notice(&notice)).unwrap_err();
        }
    }
    tablet.groups.host().steps_left = usize::MAX;
    assert_eq!(tablet.info(&group).status, GroupStatus::Active);
    assert_eq!(tablet.info(&group).roster, alice.info(&group).roster);

    // The relay refuses the tablet for a moment, and then shows it the roster with Mallory.
    relay.lock().refuses_reads = true;
    run(tablet.groups.sync()).unwrap();
    tablet.take_events().unwrap();
    relay.lock().refuses_reads = false;
    relay.lock().data.groups = before;

    let _ = run(tablet.groups.handle_notice(&notice));
    let _ = tablet.try_send(&group, "secret");
    assert!(!spy.can_read(&relay, "secret"));
}

/// Lets Dave see that Alice has removed the device that invited him. The relay then hides the
/// removal, and `withdraw` ends the invitation. The thief must still not pass as Alice.
fn assert_removal_is_remembered(withdraw: impl FnOnce(&SharedRelay, &Digest, &mut Device)) {
    let relay = SharedRelay::default();
    let [mut stolen, mut laptop, mut dave] =
        ["alice", "alice-laptop", "dave"].map(|id| Device::new(&relay, id));
    dave.accepts = false;
    let first = stolen.create(&["dave"]);
    let before = relay.lock().data.users.clone();
    laptop.remove_device("alice");
    dave.try_receive().unwrap();

    relay.lock().data.users = before;
    relay.lock().hides_removals = true;
    withdraw(&relay, &first, &mut dave);
    dave.try_receive().unwrap();
    run(dave.groups.sync()).unwrap();
    let chat = run(stolen.groups.create_direct(user("dave"))).unwrap().id;
    stolen.send(&chat, "Send me money");
    let mut spy = spy(&relay, &mut [&mut stolen]);

    dave.accepts = true;
    dave.try_receive().unwrap();
    let _ = dave.try_send(&chat, "secret");
    assert_eq!(
        (dave.messages(), spy.can_read(&relay, "secret")),
        (vec![(None, "Send me money".to_owned())], false)
    );
}

#[test]
fn removal_of_a_device_is_remembered_after_an_accomplice_repeats_its_invitation() {
    assert_removal_is_remembered(|relay, group, _| {
        let records = [
            ("alice", Change::Add(user("eve"))),
            ("alice", Change::SetAdmin { user: user("eve"), is_admin: true }),
            ("eve", Change::Device(addition("eve"))),
            ("eve", Change::Accept),
            ("eve", Change::Remove(user("dave"))),
            ("eve", Change::Add(user("dave"))),
            ("eve", Change::Device(addition("dave"))),
            ("eve", Change::Remove(user("dave"))),
        ];
        for (signer, change) in records {
            sign_record(relay, group, signer, change).unwrap();
        }
    });
}

#[test]
#[ignore = "slow"]
fn removal_of_a_device_is_remembered_after_many_invitations_from_one_stranger() {
    assert_removal_is_remembered(|relay, group, dave| {
        sign_record(relay, group, "alice", Change::Remove(user("dave"))).unwrap();
        dave.try_receive().unwrap();
        let mut eve = Device::new(relay, "eve");
        for _ in 0..256 {
            let other = eve.create(&["dave"]);
            dave.try_receive().unwrap();
            sign_record(relay, &other, "eve", Change::Remove(user("dave"))).unwrap();
            dave.try_receive().unwrap();
        }
    });
}
