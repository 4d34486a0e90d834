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
fn members_stop_sending_if_a_removed_device_has_added_a_user() {
    let (relay, group, [mut laptop, mut bob, _]) = trio();
    let [mut phone, mut eve] = ["alice-phone", "eve"].map(|id| Device::new(&relay, id));
    let mut spy = spy(&relay, &mut [&mut eve]);
    laptop.add(&group, "eve");
    phone.remove_device("alice");
    for device in [&mut phone, &mut bob] {
        assert_eq!(device.try_send(&group, "secret"), Err(Error::ReviewRequired));
        device.try_receive().unwrap();
        let author =
            Author { sender: None, removed_by: Some(user("alice")), device: "alice".into() };
        assert!(device.has_event(&EventKind::Change {
            author,
            change: ChangeKind::Added,
            user: user("eve")
        }));
    }
    // Neither an old invitation nor the review of an earlier roster resumes sending.
    let reviewed = run(bob.groups.accept(&group)).unwrap();
    assert!(reviewed.needs_review);
    phone.remove(&group, "eve");
    assert_eq!(run(bob.groups.confirm(&group, reviewed.roster)), Err(Error::ReviewRequired));
    phone.confirm(&group).and(bob.confirm(&group)).unwrap();
    assert_connected(&group, &mut [&mut phone, &mut bob]);
    spy.listen(&relay);
    assert!(spy.texts.is_empty());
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
fn removed_admin_device_cannot_hand_a_group_to_an_accomplice_unnoticed() {
    let (relay, _, [_, mut bob, _]) = trio();
    let [mut laptop, _mallory, _eve] =
        ["alice-laptop", "mallory", "eve"].map(|id| Device::new(&relay, id));
    laptop.remove_device("alice");
    let later = laptop.create(&["mallory", "bob"]);
    bob.try_receive().unwrap();
    let records = [
        ("mallory", Change::Accept),
        ("alice", Change::Device(addition("alice"))),
        ("alice", Change::Leave),
        ("mallory", Change::Add(user("eve"))),
    ];
    records
        .into_iter()
        .for_each(|(signer, change)| sign_record(&relay, &later, signer, change).unwrap());
    assert_eq!(bob.try_send(&later, "secret"), Err(Error::ReviewRequired));
}

#[test]
fn owner_must_review_a_group_that_her_removed_device_has_founded() {
    let relay = SharedRelay::default();
    let [mut stolen, mut laptop, mut dave] =
        ["alice", "alice-laptop", "dave"].map(|id| Device::new(&relay, id));
    relay.lock().hides_removals = true;
    laptop.remove_device("alice");
    run(stolen.groups.sync()).unwrap();
    let group = stolen.create(&["dave"]);
    laptop.try_receive().unwrap();
    assert_eq!(laptop.try_send(&group, "secret"), Err(Error::ReviewRequired));

    // The laptop has put the removal into the roster, where the invited user finds it.
    let mut spy = spy(&relay, &mut [&mut stolen]);
    dave.try_receive().unwrap();
    let author = Author { sender: None, removed_by: Some(user("alice")), device: "alice".into() };
    assert!(dave.has_event(&EventKind::Invitation { author }));
    assert_eq!(dave.try_send(&group, "secret"), Err(Error::ReviewRequired));
    dave.confirm(&group).unwrap();
    dave.send(&group, "secret");
    assert!(!spy.can_read(&relay, "secret"));
}

#[test]
fn recovering_owner_must_review_the_groups_to_which_the_lost_device_has_added_users() {
    let (relay, group, [mut stolen, mut bob, _]) = trio();
    let _eve = Device::new(&relay, "eve");
    let unaffected = run(bob.groups.create_direct(user("alice"))).unwrap().id;
    stolen.try_receive().unwrap();
    stolen.add(&group, "eve");
    let mut phone = Device::new(&relay, "alice-phone");
    run(phone.groups.remove_device(&phrase("alice"), "alice")).unwrap();
    assert_eq!(phone.try_send(&group, "secret"), Err(Error::ReviewRequired));
    assert_eq!(run(phone.groups.update_keys(&group)), Err(Error::ReviewRequired));
    phone.send(&unaffected, "hello");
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
fn owner_must_review_a_group_that_the_relay_refused_during_the_removal() {
    let (relay, group, [mut stolen, ..]) = trio();
    let [mut phone, mut eve] = ["alice-phone", "eve"].map(|id| Device::new(&relay, id));
    let mut spy = spy(&relay, &mut [&mut eve]);
    stolen.add(&group, "eve");
    phone.try_receive().unwrap();

    relay.lock().refuses_reads = true;
    run(phone.groups.sync()).unwrap();
    phone.remove_device("alice");
    relay.lock().refuses_reads = false;
    run(phone.groups.sync()).unwrap();

    let result = phone.try_send(&group, "secret");
    assert!(!spy.can_read(&relay, "secret"));
    assert_eq!(result, Err(Error::ReviewRequired));
}

#[test]
fn owner_must_review_a_group_that_she_first_reads_after_the_removal() {
    let (relay, group, _) = trio();
    let [mut stolen, mut eve] = ["alice-stolen", "eve"].map(|id| Device::new(&relay, id));
    let mut spy = spy(&relay, &mut [&mut eve]);
    stolen.add(&group, "eve");

    // The relay hides the backups, so the new phone knows no group when it removes the device.
    relay.lock().data.backups.clear();
    let mut phone = Device::new(&relay, "alice-phone");
    phone.remove_device("alice-stolen");
    run(phone.groups.handle_notice(&Notice::Group { group_id: group })).unwrap();

    let result = phone.try_send(&group, "secret");
    assert!(!spy.can_read(&relay, "secret"));
    assert_eq!(result, Err(Error::ReviewRequired));
}

#[test]
fn second_device_of_the_owner_must_review_the_users_that_a_thief_has_added() {
    let (relay, group, [mut stolen, ..]) = trio();
    let [mut phone, mut tablet, mut eve] =
        ["alice-phone", "alice-tablet", "eve"].map(|id| Device::new(&relay, id));
    let mut spy = spy(&relay, &mut [&mut eve]);
    stolen.add(&group, "eve");
    tablet.try_receive().unwrap();
    phone.remove_device("alice");
    tablet.try_receive().unwrap();

    let result = tablet.try_send(&group, "secret");
    assert!(!spy.can_read(&relay, "secret"));
    assert_eq!(result, Err(Error::ReviewRequired));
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
fn removal_of_a_device_is_remembered_after_its_invitation_is_withdrawn() {
    let relay = SharedRelay::default();
    let [mut stolen, mut laptop, mut dave] =
        ["alice", "alice-laptop", "dave"].map(|id| Device::new(&relay, id));
    dave.accepts = false;
    let first = stolen.create(&["dave"]);
    let before = relay.lock().data.users.clone();
    laptop.remove_device("alice");
    dave.try_receive().unwrap();
    assert!(dave.has_event(&EventKind::Invitation { author: removed("alice") }));

    // The relay now helps the thief, who withdraws the invitation and sends another.
    relay.lock().data.users = before;
    relay.lock().hides_removals = true;
    sign_record(&relay, &first, "alice", Change::Remove(user("dave"))).unwrap();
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
fn owner_must_review_a_group_that_a_thief_has_accepted_before_the_removal() {
    let relay = SharedRelay::default();
    let [mut stolen, mut laptop, mut eve] =
        ["alice", "alice-laptop", "eve"].map(|id| Device::new(&relay, id));
    laptop.accepts = false;
    let group = eve.create(&["alice"]);
    let mut spy = spy(&relay, &mut [&mut eve]);
    stolen.try_receive().unwrap();
    laptop.try_receive().unwrap();
    laptop.remove_device("alice");

    let result = laptop.try_send(&group, "secret");
    assert_eq!((result, spy.can_read(&relay, "secret")), (Err(Error::ReviewRequired), false));
}

/// Returns a group that Alice has founded after she removed her stolen device, with her laptop, Bob
/// and a spy who has Eve's secrets. Bob has seen the removal, and is not in the group yet.
fn group_after_removal() -> (SharedRelay, Digest, [Device; 2], Spy) {
    let (relay, earlier, [_stolen, mut bob, _]) = trio();
    let [mut laptop, mut eve] = ["alice-laptop", "eve"].map(|id| Device::new(&relay, id));
    laptop.remove_device("alice");
    bob.try_receive().unwrap();
    assert!(!bob.listed(&earlier).contains(&"alice".into()));
    let group = laptop.create(&["carol"]);
    let spy = spy(&relay, &mut [&mut eve]);
    (relay, group, [laptop, bob], spy)
}

/// Lets the stolen device list itself with its old addition, and invite Eve. The relay helps.
fn add_accomplice(relay: &SharedRelay, group: &Digest) {
    for change in [Change::Device(addition("alice")), Change::Add(user("eve"))] {
        sign_record(relay, group, "alice", change).unwrap();
    }
}

#[test]
fn guest_must_review_a_user_that_a_removed_device_has_added_since_the_link_was_created() {
    let (relay, group, [mut laptop, mut bob], mut spy) = group_after_removal();
    let link = run(laptop.groups.create_link(&group, 1)).unwrap();
    add_accomplice(&relay, &group);
    run(bob.groups.join(&link)).unwrap();

    let result = bob.try_send(&group, "secret");
    assert_eq!((result, spy.can_read(&relay, "secret")), (Err(Error::ReviewRequired), false));
}

#[test]
fn invited_user_must_review_a_user_that_a_removed_device_has_added_since_the_invitation() {
    let (relay, group, [_laptop, mut bob], mut spy) = group_after_removal();
    // Of the laptop's request, the relay keeps the invitation and drops the listing of Bob's device.
    sign_record(&relay, &group, "alice-laptop", Change::Add(user("bob"))).unwrap();
    add_accomplice(&relay, &group);
    sign_record(&relay, &group, "alice", Change::Device(addition("bob"))).unwrap();
    bob.try_receive().unwrap();

    let result = bob.try_send(&group, "secret");
    assert_eq!((result, spy.can_read(&relay, "secret")), (Err(Error::ReviewRequired), false));
}

#[test]
fn admin_invites_nobody_before_her_review() {
    let (relay, group, [mut laptop, _], _) = group_after_removal();
    add_accomplice(&relay, &group);
    assert_eq!(run(laptop.groups.create_link(&group, 1)), Err(Error::ReviewRequired));
    assert_eq!(run(laptop.groups.add(&group, &users(&["bob"]))), Err(Error::ReviewRequired));
}

/// Lets the stolen device list itself with its old addition, and make Eve an admin.
fn promote_accomplice(relay: &SharedRelay, group: &Digest) {
    let records = [
        ("alice", Change::Device(addition("alice"))),
        ("alice", Change::Add(user("eve"))),
        ("alice", Change::SetAdmin { user: user("eve"), is_admin: true }),
        ("eve", Change::Device(addition("eve"))),
        ("eve", Change::Accept),
    ];
    for (signer, change) in records {
        sign_record(relay, group, signer, change).unwrap();
    }
}

#[test]
fn accomplice_cannot_spare_a_guest_the_review_by_inviting_the_guest() {
    let (relay, group, [mut laptop, mut bob], mut spy) = group_after_removal();
    let link = run(laptop.groups.create_link(&group, 1)).unwrap();
    promote_accomplice(&relay, &group);
    sign_record(&relay, &group, "eve", Change::Add(user("bob"))).unwrap();
    run(bob.groups.join(&link)).unwrap();

    let result = bob.try_send(&group, "secret");
    assert_eq!((result, spy.can_read(&relay, "secret")), (Err(Error::ReviewRequired), false));
}

#[test]
fn accomplice_cannot_spare_a_guest_the_review_by_creating_the_link_in_a_fork() {
    let (relay, group, [mut laptop, mut bob], mut spy) = group_after_removal();
    let before = relay.lock().data.groups.clone();
    let link = run(laptop.groups.create_link(&group, 1)).unwrap();
    // The relay drops Alice's record. Eve needs only the link's public key to sign her own.
    let copy = Change::CreateLink { link: laptop.info(&group).links[0].key, uses: 1 };
    relay.lock().data.groups = before;
    promote_accomplice(&relay, &group);
    sign_record(&relay, &group, "eve", copy).unwrap();

    let _ = run(bob.groups.join(&link));
    let _ = bob.try_send(&group, "secret");
    assert!(!spy.can_read(&relay, "secret"));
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

/// Lets Bob follow Alice's link, after her removed device has made Eve an admin and Eve has signed
/// the records from `changes`, which gets the link's key. Bob's tablet must then send nothing.
fn assert_second_device_of_guest_needs_review(changes: impl FnOnce(Key) -> Vec<Change>) {
    let (relay, _, [_stolen, mut bob, _]) = trio();
    let [mut laptop, mut eve] = ["alice-laptop", "eve"].map(|id| Device::new(&relay, id));
    laptop.remove_device("alice");
    bob.try_receive().unwrap();
    let group = laptop.create(&["carol"]);
    let mut spy = spy(&relay, &mut [&mut eve]);
    let link = run(laptop.groups.create_link(&group, 1)).unwrap();

    let records = [
        ("alice", Change::Device(addition("alice"))),
        ("alice", Change::Add(user("eve"))),
        ("alice", Change::SetAdmin { user: user("eve"), is_admin: true }),
        ("eve", Change::Device(addition("eve"))),
        ("eve", Change::Accept),
    ];
    let by_eve = changes(laptop.info(&group).links[0].key).into_iter();
    for (signer, change) in records.into_iter().chain(by_eve.map(|change| ("eve", change))) {
        sign_record(&relay, &group, signer, change).unwrap();
    }
    // Refusing the link is safe too.
    let _ = run(bob.groups.join(&link));

    let mut tablet = Device::new(&relay, "bob-tablet");
    let _ = tablet.try_send(&group, "secret");
    assert!(!spy.can_read(&relay, "secret"));
}

#[test]
fn accomplice_cannot_spare_a_guests_second_device_the_review_by_inviting_the_guest() {
    assert_second_device_of_guest_needs_review(|_| vec![Change::Add(user("bob"))]);
}

#[test]
fn accomplice_cannot_spare_a_guests_second_device_the_review_with_a_withdrawn_invitation() {
    assert_second_device_of_guest_needs_review(|link| {
        vec![
            Change::Add(user("bob")),
            Change::Remove(user("bob")),
            Change::CreateLink { link, uses: 1 },
        ]
    });
}

#[test]
fn confirmation_from_before_the_removal_does_not_spare_the_owner_the_review() {
    let (relay, group, [mut stolen, ..]) = trio();
    let [mut laptop, mut eve, _spare] =
        ["alice-laptop", "eve", "eve-spare"].map(|id| Device::new(&relay, id));
    let mut spy = spy(&relay, &mut [&mut eve]);
    stolen.add(&group, "eve");
    run(stolen.groups.set_admin(&group, user("eve"), true)).unwrap();

    // Eve provokes a review with a device of her own, before Alice knows of the theft.
    for change in [Change::Accept, Change::CreateLink { link: key("link"), uses: 1 }] {
        sign_record(&relay, &group, "eve-spare", change).unwrap();
    }
    let [_, removal] = device_records("eve-spare");
    sign_record(&relay, &group, "eve", Change::Device(removal)).unwrap();
    laptop.try_receive().unwrap();
    assert!(laptop.info(&group).needs_review);
    laptop.confirm(&group).unwrap();

    laptop.remove_device("alice");
    let result = laptop.try_send(&group, "secret");
    assert_eq!((result, spy.can_read(&relay, "secret")), (Err(Error::ReviewRequired), false));
}
