//! Users with several devices.

use heliograph_mls::{Error, EventKind, GroupStatus};

use crate::support::*;

fn add_device(relay: &SharedRelay, existing: &mut Device, id: &str) -> Device {
    let mut new = Device::new(relay, id, &[]);
    run(new.groups.join_user(existing.groups.user_link())).unwrap();
    run(existing.groups.add_device(&link(id))).unwrap();
    settle(&mut [existing, &mut new]);
    new
}

#[test]
fn new_device_joins_existing_and_later_groups_as_the_same_user() {
    let (relay, group, [mut alice, mut bob, mut carol]) = trio();
    let mut tablet = add_device(&relay, &mut bob, "tablet");
    assert_eq!((tablet.groups.user(), tablet.groups.user_link()), ("bob", &*link("bob")));
    assert_connected(&group, &mut [&mut alice, &mut bob, &mut carol, &mut tablet]);
    let Some(EventKind::Message { origin, .. }) = alice.events.last() else { panic!("no message") };
    assert_eq!((&*origin.sender, &*origin.device), ("bob", "tablet"));

    let later = alice.create(&["bob"]);
    assert_eq!(alice.member_devices(&later), ["alice", "bob", "tablet"]);
    let own = tablet.create(&[]);
    assert_connected(&own, &mut [&mut bob, &mut tablet]);

    run(tablet.groups.leave(&group)).unwrap();
    settle(&mut [&mut bob, &mut alice, &mut tablet]);
    assert_eq!(bob.groups.info(&group).unwrap().status, GroupStatus::Removed);
    assert_eq!(alice.member_devices(&group), ["alice", "carol"]);

    carol.groups.set_contacts(&[link("tablet")]);
    let error = run(carol.groups.add(&group, &ids(&["tablet"]))).unwrap_err();
    assert_eq!(error, Error::NotAUser { device: "tablet".into(), user: "bob".into() });
}

#[test]
fn device_is_not_adopted_by_a_user_that_it_did_not_choose() {
    let (relay, _, [mut alice, mut bob, _]) = trio();
    let mut tablet = Device::new(&relay, "tablet", &[]);
    run(tablet.groups.join_user(&link("bob"))).unwrap();
    run(alice.groups.add_device(&link("tablet"))).unwrap();
    let mut shared = relay.lock();
    let list = shared.data.devices["alice"].clone();
    shared.data.devices.insert("bob".into(), list);
    drop(shared);
    settle(&mut [&mut alice, &mut bob, &mut tablet]);
    assert_eq!(tablet.groups.user(), "tablet");
}

#[test]
fn removed_first_device_stays_out_even_if_the_relay_helps_it() {
    let (relay, group, [mut alice, mut stolen, mut carol]) = trio();
    let mut tablet = add_device(&relay, &mut stolen, "tablet");
    let list = relay.lock().data.devices.clone();
    // Alice learns of the removal in one group before she has read the other.
    let second = alice.create(&["bob"]);
    settle(&mut [&mut stolen, &mut tablet]);
    stolen.send(&group, "before");
    stolen.send(&second, "before");
    run(tablet.groups.remove_device("bob")).unwrap();
    assert_eq!(alice.texts(), ["before", "before"]);
    assert_eq!(run(stolen.groups.create(None, &[])), Err(Error::DeviceRemoved));
    assert_connected(&group, &mut [&mut alice, &mut carol, &mut tablet]);
    assert!(stolen.texts().is_empty());
    assert_eq!(stolen.try_send(&group, "still here"), Err(Error::NotAMember));

    relay.lock().data.devices = list;
    let _thief = add_device(&relay, &mut stolen, "thief");
    let later = alice.create(&["bob"]);
    assert_eq!(alice.member_devices(&later), ["alice", "tablet"]);
}

#[test]
fn removal_reaches_later_members_and_deletes_hidden_list_entries() {
    let (relay, group, [mut alice, mut stolen, _]) = trio();
    let mut tablet = add_device(&relay, &mut stolen, "tablet");
    relay
        .lock()
        .data
        .devices
        .get_mut("bob")
        .unwrap()
        .insert("hidden".into(), serde_json::Value::Null);
    let list = relay.lock().data.devices.clone();
    run(tablet.groups.remove_device("bob")).unwrap();
    assert_eq!(relay.lock().data.devices["bob"].keys().collect::<Vec<_>>(), ["tablet"]);

    let mut dave = Device::new(&relay, "dave", &EVERYONE);
    let later = dave.create(&["bob"]);
    tablet.try_receive().unwrap();
    run(tablet.groups.accept(&later)).unwrap();
    assert_connected(&later, &mut [&mut dave, &mut tablet]);
    relay.lock().data.devices = list;
    let last = dave.create(&["bob"]);
    assert_eq!(dave.member_devices(&last), ["tablet", "dave"]);
    assert_connected(&group, &mut [&mut alice, &mut tablet]);
}
