//! Acknowledgments of the log, and the deletion of acknowledged messages.

use super::{recovery::at_each_step, support::*};

fn stored_messages(relay: &SharedRelay, group: &Digest) -> usize {
    let relay = relay.lock();
    relay.data.groups[group].entries.iter().filter(|entry| entry["type"] == "message").count()
}

fn sync(devices: &mut [&mut Device]) {
    devices.iter_mut().for_each(|device| run(device.groups.sync()).unwrap());
}

/// Returns a group whose members have acknowledged the whole log.
fn synced_trio() -> (SharedRelay, Digest, [Device; 3]) {
    let (relay, group, mut devices) = trio();
    // A device's first message replaces its last-resort key, which adds a commit.
    assert_connected(&group, &mut devices.each_mut());
    sync(&mut devices.each_mut());
    devices.iter_mut().for_each(|device| device.events.clear());
    assert_eq!(stored_messages(&relay, &group), 0);
    relay.lock().acknowledgments = 0;
    (relay, group, devices)
}

fn send_all(device: &mut Device, group: &Digest, numbers: std::ops::Range<usize>) -> Vec<String> {
    let texts: Vec<_> = numbers.map(|number| number.to_string()).collect();
    texts.iter().for_each(|text| device.send(group, text));
    texts
}

#[test]
fn crash_between_reading_and_saving_loses_nothing() {
    let (relay, group, [mut alice, mut bob, mut carol]) = synced_trio();
    let mut sent = Vec::new();
    at_each_step(|steps| {
        sent.extend(send_all(&mut alice, &group, 4 * steps..4 * steps + 4));
        sync(&mut [&mut alice, &mut carol]);
        bob.groups.host().steps_left = steps;
        let result = run(bob.groups.sync());
        // The network returns before the crash, while the cursor may still be unsaved.
        bob.groups.host().steps_left = usize::MAX;
        let mut host = bob.groups.host().clone();
        run(bob.groups.parts(&group).1.unwrap().acknowledge_log(&mut host)).unwrap();
        bob = bob.copy();
        sync(&mut [&mut bob]);
        assert_eq!((bob.texts(), stored_messages(&relay, &group)), (sent.clone(), 0));
        result.is_ok()
    });
    assert!(!bob.has_event(&EventKind::Gap));
}

#[test]
fn offline_device_gets_all_messages_without_a_gap() {
    let (relay, group, [mut alice, mut bob, mut carol]) = synced_trio();
    let texts = send_all(&mut alice, &group, 0..20);
    sync(&mut [&mut alice, &mut bob]);
    assert_eq!(stored_messages(&relay, &group), 20);
    assert!(carol.texts() == texts && !carol.has_event(&EventKind::Gap));
    assert_eq!(stored_messages(&relay, &group), 0);
}

#[test]
fn messages_of_a_device_that_only_sends_are_deleted() {
    let (relay, group, [mut alice, mut bob, mut carol]) = synced_trio();
    send_all(&mut alice, &group, 0..10);
    assert_eq!(relay.lock().acknowledgments, 1);
    settle(&mut [&mut bob, &mut carol]);
    assert_eq!(stored_messages(&relay, &group), 2);
    run(alice.groups.send(&group, "large", &[b'x'; 32 * 1024])).unwrap();
    settle(&mut [&mut bob, &mut carol]);
    assert_eq!(stored_messages(&relay, &group), 0);
}

#[test]
fn removed_member_reads_up_to_its_removal_and_returns_without_a_gap() {
    let (relay, group, [mut alice, mut bob, mut carol]) = synced_trio();
    alice.send(&group, "before");
    alice.remove(&group, "carol");
    alice.send(&group, "after");
    sync(&mut [&mut alice, &mut bob]);
    assert_eq!(stored_messages(&relay, &group), 1);
    assert_eq!(carol.texts(), ["before"]);
    sync(&mut [&mut carol]);
    assert_eq!(stored_messages(&relay, &group), 0);

    carol.take_events().unwrap();
    relay.lock().acknowledgments = 0;
    sync(&mut [&mut carol.copy()]);
    assert_eq!(relay.lock().acknowledgments, 0, "a former group needs no request after a start");

    alice.add(&group, "carol");
    alice.send(&group, "back");
    assert!(carol.texts() == ["before", "back"] && !carol.has_event(&EventKind::Gap));
}

#[test]
fn reader_acknowledges_in_batches_after_the_app_has_its_events() {
    let (relay, group, [mut alice, mut bob, _]) = synced_trio();
    let count = || relay.lock().acknowledgments;
    for number in 0..4 {
        bob.take_events().unwrap();
        alice.send(&group, &number.to_string());
        run(bob.groups.handle_notice(&crate::Notice::Group { group_id: group })).unwrap();
        assert_eq!((bob.take_events(), count()), (Ok(1), 0));
    }
    assert_eq!((bob.take_events(), count()), (Ok(0), 1));
    sync(&mut [&mut bob]);
    assert_eq!(count(), 1, "an idle group needs no request");
}

#[test]
fn failed_acknowledgment_fails_no_operation_and_is_repeated_by_the_next_sync() {
    for resource in ["log", "ack"] {
        let (relay, group, [mut alice, mut bob, mut carol]) = synced_trio();
        relay.lock().unavailable = Some(resource);
        let texts = send_all(&mut alice, &group, 0..8);
        relay.lock().unavailable = Some("ack");
        assert_eq!(bob.texts(), texts);
        sync(&mut [&mut alice, &mut bob, &mut carol]);
        assert_eq!(stored_messages(&relay, &group), 8);
        relay.lock().unavailable = None;
        sync(&mut [&mut alice, &mut bob, &mut carol]);
        assert_eq!(stored_messages(&relay, &group), 0);
    }
}
