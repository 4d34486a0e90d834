//! Groups on an honest relay.

use heliograph_mls::{
    CHUNK_BYTES, Download, Driver, Error, EventKind, GroupStatus, MAX_MESSAGE_BYTES, Trust, Upload,
};
use serde_json::{Value, json};

use crate::support::*;

#[test]
fn members_read_exactly_the_messages_of_their_epochs() {
    let (relay, group, [mut alice, mut bob, mut carol]) = trio();
    assert_eq!(bob.events, [EventKind::Joined, EventKind::Name { name: "Hike".into() }]);
    let mut dave = Device::new(&relay, "dave", &EVERYONE);
    alice.send(&group, "before");
    run(bob.groups.add(&group, &ids(&["dave"]))).unwrap();
    alice.send(&group, "during");
    run(alice.groups.remove(&group, &ids(&["carol"]))).unwrap();
    bob.send(&group, "after");

    assert_eq!(carol.try_send(&group, "late"), Err(Error::NotAMember));
    assert_eq!(carol.texts(), ["before", "during"]);
    assert_eq!(carol.events.last(), Some(&EventKind::Removed));
    assert_eq!(dave.texts(), ["during", "after"]);
    assert_eq!(dave.groups.info(&group).unwrap().name.unwrap(), "Hike");

    run(dave.groups.add(&group, &ids(&["carol"]))).unwrap();
    assert_connected(&group, &mut [&mut alice, &mut bob, &mut carol, &mut dave]);
    assert!(!carol.texts().contains(&"after".into()));
}

#[test]
fn stranger_needs_an_accepted_invitation_and_can_be_blocked() {
    let relay = SharedRelay::default();
    let (mut alice, mut bob) =
        (Device::new(&relay, "alice", &["bob"]), Device::new(&relay, "bob", &[]));
    let group = alice.create(&["bob"]);
    alice.send(&group, "hello");
    assert!(bob.texts().is_empty());
    assert_eq!(bob.events, [EventKind::Invitation { sender: "alice".into(), link: link("alice") }]);
    assert_eq!(bob.groups.info(&group).unwrap().members[0].trust, Trust::Introduced);
    assert_eq!(bob.try_send(&group, "early"), Err(Error::NotAMember));
    assert_eq!(run(bob.groups.accept(&group)), Ok(Some(link("alice"))));
    assert_eq!(bob.texts(), ["hello"]);

    let second = alice.create(&["bob"]);
    alice.send(&second, "spam");
    bob.try_receive().unwrap();
    run(bob.groups.block(&second)).unwrap();
    settle(&mut [&mut alice, &mut bob]);
    assert_eq!((bob.texts(), alice.member_devices(&second)), (ids(&["hello"]), ids(&["alice"])));
    let refused = run(alice.groups.create(None, &ids(&["bob"])));
    assert_eq!(refused, Err(Error::NotAccepted { user: "bob".into() }));
    assert_eq!((alice.groups.list().len(), alice.groups.host().records.len()), (2, 3));
}

#[test]
fn user_that_leaves_is_removed_by_another_member() {
    let (_, group, [mut alice, mut bob, mut carol]) = trio();
    run(carol.groups.leave(&group)).unwrap();
    assert_eq!(carol.groups.info(&group).unwrap().status, GroupStatus::Removed);
    assert_connected(&group, &mut [&mut alice, &mut bob]);
    assert_eq!(bob.member_devices(&group), ["alice", "bob"]);
    run(bob.groups.add(&group, &ids(&["carol"]))).unwrap();
    carol.try_receive().unwrap();
    assert!(run(carol.groups.accept(&group)).unwrap().is_some());
    assert_connected(&group, &mut [&mut alice, &mut bob, &mut carol]);
}

#[test]
fn keys_are_replaced_weekly_in_active_groups_only() {
    let (relay, group, [mut alice, mut bob, _]) = trio();
    let epoch = || relay.lock().data.groups[&group].epoch;
    let first = epoch();
    relay.lock().elapsed_ms = 8 * DAY_MS;
    alice.send(&group, "hello");
    let second = epoch();
    bob.try_receive().unwrap();
    let third = epoch();
    assert!(first < second && second < third);

    relay.lock().elapsed_ms = 16 * DAY_MS;
    run(bob.groups.sync()).unwrap();
    assert_eq!(epoch(), third);
}

#[test]
fn long_backlog_is_read_as_the_app_takes_it() {
    let (_, group, [mut alice, mut bob, _]) = trio();
    let texts: Vec<_> = (0..300).map(|number| number.to_string()).collect();
    texts.iter().for_each(|text| alice.send(&group, text));
    run(bob.groups.sync()).unwrap();
    let taken = run(bob.groups.take_events()).unwrap().len();
    assert!((200..300).contains(&taken), "{taken}");
    bob.groups.rewind();
    assert_eq!(bob.texts(), texts);
}

#[test]
fn largest_message_fits_into_an_entry() {
    let (relay, group, [mut alice, ..]) = trio();
    let (id, data) = ("\"".repeat(128), vec![0; MAX_MESSAGE_BYTES + 1]);
    assert_eq!(run(alice.groups.send(&group, &id, &data)).unwrap_err().code(), "invalid_argument");
    run(alice.groups.send(&group, &id, &data[1..])).unwrap();
    let entry = relay.lock().data.groups[&group].entries.last().unwrap().clone();
    assert!(entry["content"].as_str().unwrap().len() <= 64 * 1024);
}

#[test]
fn file_is_authenticated_by_its_message() {
    let (relay, group, [mut alice, mut bob, _]) = trio();
    for size in [0, CHUNK_BYTES + 1] {
        let content = vec![7; size];
        let mut upload = Upload::new("map.png", size as u64).unwrap();
        let mut forged = upload.clone();
        let push = |upload: &mut Upload, device: &mut Device, byte| {
            relay.lock().data.files.clear();
            while let Some(length) = upload.next_length() {
                run(device.groups.upload_chunk(upload, &vec![byte; length])).unwrap();
            }
        };
        push(&mut upload, &mut alice, 7);
        run(alice.groups.send_file(&group, &size.to_string(), &upload)).unwrap();
        bob.try_receive().unwrap();
        let Some(EventKind::File { file, .. }) = bob.events.pop() else { panic!("no file") };
        let mut fetch = || {
            let (mut download, mut data) = (Download::new(&group, file.clone()), Vec::new());
            while !download.is_complete() {
                data.extend_from_slice(&run(bob.groups.download_chunk(&mut download))?);
            }
            Ok(data)
        };
        assert!(fetch() == Ok(content));
        // Every member knows the file's key, so the relay could get other chunks from one of them.
        push(&mut forged, &mut alice, 8);
        assert_eq!(fetch().map(drop), Err(Error::DecryptionFailed));
    }
}

#[test]
fn driver_suspends_an_operation_for_each_effect() {
    let mut driver = Driver::default();
    let mut call = |mut input: Value| -> Value {
        input["now_ms"] = 1.into();
        serde_json::from_str(&driver.call(input.to_string().as_bytes())).unwrap()
    };
    assert_eq!(call(json!({"command": {"op": "sync"}}))["error"]["code"], "invalid_argument");
    let secret = heliograph_mls::Bytes::from(&secret("alice")[..]);
    let open = json!({"op": "open", "secret": secret, "link": link("alice"), "contacts": [], "records": {}});
    assert_eq!(
        call(json!({"command": open})),
        json!({"result": {"user": "alice", "link": link("alice")}})
    );

    let request = json!({"request": {"method": "GET", "path": "/api/v1/users/alice/devices"}});
    assert_eq!(call(json!({"command": {"op": "devices"}})), request);
    assert_eq!(call(json!({"command": {"op": "list"}}))["error"]["code"], "invalid_argument");
    assert_eq!(call(json!({"reply": {"json": {"devices": []}}}))["write"]["name"], "device");
    assert_eq!(call(json!({"reply": {}})), json!({"result": [{"id": "alice", "is_active": true}]}));

    assert_eq!(call(json!({"command": {"op": "sync"}})), request);
    let output =
        call(json!({"reply": {"error": {"code": "banned", "message": "No.", "status": 403}}}));
    let error = json!({"code": "banned", "message": "No.", "retryable": false, "from_host": true});
    assert_eq!(output, json!({"error": error}));
}
