//! Thieves who let an accomplice into a group, and the reviews that stop the members from sending.

use heliograph_roster::Change;

use super::{attacker::*, support::*};
use crate::{Author, Notice};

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

/// Lets Bob follow Alice's link, after her removed device has made Eve an admin and Eve has signed
/// the records from `changes`, which gets the link's key. Bob's tablet must then send nothing.
fn assert_second_device_of_guest_needs_review(changes: impl FnOnce(Key) -> Vec<Change>) {
    let (relay, group, [mut laptop, mut bob], mut spy) = group_after_removal();
    let link = run(laptop.groups.create_link(&group, 1)).unwrap();
    promote_accomplice(&relay, &group);
    for change in changes(laptop.info(&group).links[0].key) {
        sign_record(&relay, &group, "eve", change).unwrap();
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

/// While Bob is offline, a thief adds Eve and leaves in Alice's name, which makes Bob the admin.
/// Alice removes the device. Bob must then not admit Dave with `invite`. The relay is honest.
fn assert_admin_needs_review(
    invite: impl FnOnce(&mut Device, &mut Device, &Digest) -> Result<(), Error>,
) {
    let (relay, group, [_stolen, mut bob, _]) = trio();
    let [mut dave, mut eve] = ["dave", "eve"].map(|id| Device::new(&relay, id));
    let mut spy = spy(&relay, &mut [&mut eve]);
    for change in [Change::Add(user("eve")), Change::Device(addition("eve")), Change::Leave] {
        sign_record(&relay, &group, "alice", change).unwrap();
    }
    Device::new(&relay, "alice-laptop").remove_device("alice");
    relay.lock().elapsed_ms += 2 * MINUTE_MS;

    let result = invite(&mut bob, &mut dave, &group);
    dave.try_receive().unwrap();
    let _ = dave.try_send(&group, "secret");
    assert!(bob.info(&group).needs_review);
    assert_eq!((result, spy.can_read(&relay, "secret")), (Err(Error::ReviewRequired), false));
}

#[test]
fn admin_invites_nobody_after_a_removed_device_has_added_a_user_and_left() {
    assert_admin_needs_review(|bob, _, group| {
        run(bob.groups.add(group, &users(&["dave"]))).map(drop)
    });
}

#[test]
fn admin_creates_no_link_after_a_removed_device_has_added_a_user() {
    assert_admin_needs_review(|bob, dave, group| {
        let link = run(bob.groups.create_link(group, 1))?;
        run(dave.groups.join(&link)).map(drop)
    });
}
