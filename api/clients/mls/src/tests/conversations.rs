//! Groups on an honest relay.

use serde_json::{Value, json};

use super::support::*;
use crate::{Author, CHUNK_BYTES, Download, Driver, MAX_MESSAGE_BYTES, Upload};

fn author(device: &str) -> Author {
    Author { sender: Some(user(device)), removed_by: None, device: device.into() }
}

fn change(signer: &str, change: ChangeKind, name: &str) -> EventKind {
    EventKind::Change { author: author(signer), change, user: user(name) }
}

#[test]
fn members_read_exactly_the_messages_of_their_membership() {
    let (relay, group, [mut alice, mut bob, mut carol]) = trio();
    assert!(bob.has_event(&EventKind::Name { author: author("alice"), name: "Hike".into() }));
    let mut dave = Device::new(&relay, "dave");
    alice.send(&group, "before");
    assert_eq!(run(bob.groups.add(&group, &users(&["dave"]))).unwrap_err().code(), "not_an_admin");
    alice.add(&group, "dave");
    bob.send(&group, "during");
    alice.remove(&group, "carol");
    bob.send(&group, "after");

    assert_eq!(carol.try_send(&group, "late"), Err(Error::NotAMember));
    assert_eq!(carol.texts(), ["before", "during"]);
    assert!(carol.has_event(&change("alice", ChangeKind::Removed, "carol")));
    assert_eq!(carol.events.last().unwrap().1, EventKind::Removed);
    assert_eq!(dave.texts(), ["during", "after"]);
    assert_eq!(dave.info(&group).name.unwrap(), "Hike");

    alice.add(&group, "carol");
    assert_connected(&group, &mut [&mut alice, &mut bob, &mut carol, &mut dave]);
    assert!(!carol.texts().contains(&"after".into()));
    assert!([alice, bob, carol, dave].iter().all(|device| !device.has_event(&EventKind::Gap)));
}

#[test]
fn invitation_is_ignored_until_it_is_accepted_and_can_be_blocked() {
    let relay = SharedRelay::default();
    let [mut alice, mut bob] = ["alice", "bob"].map(|id| Device::new(&relay, id));
    bob.accepts = false;
    let group = alice.create(&["bob"]);
    alice.send(&group, "hello");
    assert!(bob.texts().is_empty());
    assert_eq!(bob.events, [(group, EventKind::Invitation { author: author("alice") })]);
    assert_eq!(bob.try_send(&group, "early"), Err(Error::NotAMember));
    run(bob.groups.accept(&group)).unwrap();
    assert_eq!(bob.texts(), ["hello"]);

    let second = alice.create(&["bob"]);
    alice.send(&second, "spam");
    bob.try_receive().unwrap();
    run(bob.groups.block(&second)).unwrap();
    settle(&mut [&mut alice, &mut bob]);
    assert_eq!((bob.texts().len(), bob.groups.list().len()), (1, 1));
    assert_eq!(alice.listed(&second), ["alice"]);
    let refused = run(alice.groups.create(None, &users(&["bob"])));
    assert_eq!(refused, Err(Error::NotAccepted { user: user("bob") }));
    let unknown = run(alice.groups.create_direct(user("nobody")));
    assert_eq!(unknown, Err(Error::UnknownUser { user: user("nobody") }));
    assert_eq!((alice.groups.list().len(), relay.lock().data.groups.len()), (2, 2));
}

#[test]
fn last_admin_leaves_and_is_invited_again_by_her_successor() {
    let (_, group, [mut alice, mut bob, mut carol]) = trio();
    run(alice.groups.leave(&group)).unwrap();
    assert_eq!(alice.info(&group).status, GroupStatus::Removed);
    bob.try_receive().unwrap();
    assert!(bob.has_event(&change("alice", ChangeKind::AdminGranted, "bob")));
    bob.add(&group, "alice");
    bob.send(&group, "welcome back");
    assert_eq!(alice.texts(), ["welcome back"]);
    assert!(alice.has_event(&EventKind::Invitation { author: author("bob") }));
    assert_connected(&group, &mut [&mut alice, &mut bob, &mut carol]);
}

#[test]
fn guest_joins_with_a_link_while_all_members_are_offline() {
    let (relay, group, [mut alice, mut bob, _]) = trio();
    let [mut dave, mut erin] = ["dave", "erin"].map(|id| Device::new(&relay, id));
    let link = run(alice.groups.create_link(&group, 2)).unwrap();
    assert_eq!(run(dave.groups.join(&link)).unwrap().links[0].uses, 1);
    dave.send(&group, "hello");
    assert_eq!(bob.texts(), ["hello"]);
    assert!(bob.has_event(&change("dave", ChangeKind::JoinedByLink, "dave")));

    let open = alice.info(&group).links[0].key;
    run(alice.groups.cancel_link(&group, open)).unwrap();
    assert_eq!(run(erin.groups.join(&link)).unwrap_err().code(), "link_ended");
    assert!(erin.groups.list().is_empty());
    assert_connected(&group, &mut [&mut alice, &mut bob, &mut dave]);
    assert_eq!(dave.info(&group).name.unwrap(), "Hike");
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
        let Some((_, EventKind::File { file, .. })) = bob.events.pop() else { panic!("no file") };
        let mut fetch = || {
            let (mut download, mut data) = (Download::new(group, file.clone()), Vec::new());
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
    let secret = Bytes::from(&secret("alice").as_bytes()[..]);
    let open = json!({"op": "open", "secret": secret, "device_id": "alice", "records": {}});
    assert_eq!(call(json!({"command": open})), json!({"result": {"user": null}}));

    let request = json!({"request": {"method": "GET", "path": "/api/v1/key-packages"}});
    assert_eq!(call(json!({"command": {"op": "link", "phrase": phrase("alice")}})), request);
    assert_eq!(call(json!({"command": {"op": "list"}}))["error"]["code"], "invalid_argument");
    let stock = json!({"single_use": 0, "has_last_resort": false});
    assert_eq!(call(json!({"reply": {"json": stock}}))["write"]["name"], "device");
    assert_eq!(call(json!({"reply": {}}))["write"]["name"], "users");
    assert_eq!(call(json!({"reply": {}}))["request"]["method"], "PUT");
    let output =
        call(json!({"reply": {"error": {"code": "banned", "message": "No.", "status": 403}}}));
    let error = json!({"code": "banned", "message": "No.", "retryable": false, "from_host": true});
    assert_eq!(output, json!({"error": error}));
}
