//! The layout of a group's record, and the number of writes that operations cost.

use std::{collections::BTreeMap, fs, path::Path};

use serde::{Deserialize, Serialize};

use super::support::*;
use crate::{Groups, Notice, OpenOptions, group::Group};

/// The states that a record stores as booleans.
const FLAGS: &str = "has_shared_key has_traffic is_name_due is_paused is_postponed is_refused \
    needs_review was_unlisted";
const OTHER_FIELDS: &str = "accepted_ids acknowledged_position applied cursor end_reason epoch \
    events fault idle_restarts keys_updated_at_ms last_sent last_seq losses name pending presence \
    received_ids restarted_at_ms reviewed session skipped status unsent version";
/// The format byte and the hash before the map of a record that is not encrypted.
const HEADER_BYTES: usize = 33;

/// Any MessagePack value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
enum Value {
    Nil,
    Bool(bool),
    Number(u64),
    Text(String),
    Bytes(Bytes),
    List(Vec<Value>),
    Map(BTreeMap<Value, Value>),
}

impl Value {
    /// Returns `true` if this value is `old`, with the additions of later formats. The lists of an
    /// MLS storage have no order.
    fn extends(&self, old: &Self) -> bool {
        match (self, old) {
            (Self::Bytes(new), Self::Bytes(old)) => new.starts_with(old),
            (Self::List(new), Self::List(old)) => {
                new.len() == old.len() && old.iter().all(|old| new.iter().any(|it| it.extends(old)))
            }
            (Self::Map(new), Self::Map(old)) => {
                old.iter().all(|(key, old)| new.get(key).is_some_and(|new| new.extends(old)))
            }
            _ => self == old,
        }
    }
}

fn fields(group: &Group) -> BTreeMap<String, Value> {
    rmp_serde::from_slice(&rmp_serde::to_vec_named(group).unwrap()).unwrap()
}

#[test]
fn format_2_groups_keep_every_field_when_they_are_stored_again() {
    let store = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../../fixtures/format-2/clients/typescript/store");
    let files = fs::read_dir(store.join("device.key.groups")).unwrap().map(Result::unwrap);
    let records: BTreeMap<String, Bytes> = files
        .map(|file| {
            (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap().into())
        })
        .collect();
    let secret = hex::decode(fs::read_to_string(store.join("device.key")).unwrap().trim()).unwrap();
    let options = OpenOptions {
        secret: secret.into(),
        device_id: "alice".into(),
        records: records.clone(),
        store_key: None,
    };
    let host = Device::unlinked(&SharedRelay::default(), "alice").groups.host().clone();
    let mut groups = Groups::open(host, options).unwrap();

    assert_eq!(groups.list().len(), 4);
    for GroupInfo { id, .. } in groups.list() {
        let record = &records[&format!("group-{}", hex::encode(&id.0[..24]))];
        let old: BTreeMap<String, Value> = rmp_serde::from_slice(&record[HEADER_BYTES..]).unwrap();
        let new = fields(groups.parts(&id).1.unwrap());
        for (name, old) in &old {
            assert!(new[name].extends(old), "{name}: {old:?} became {:?}", new[name]);
        }
    }
}

#[test]
fn group_record_has_the_fields_that_earlier_releases_read() {
    let empty = fields(&Group::new(Digest::default()));
    let mut names = Vec::from_iter(FLAGS.split(' ').chain(OTHER_FIELDS.split(' ')));
    names.sort_unstable();
    assert_eq!(Vec::from_iter(empty.keys()), names);

    for flag in FLAGS.split(' ') {
        let mut changed = empty.clone();
        assert_eq!(changed.insert(flag.into(), Value::Bool(true)), Some(Value::Bool(false)));
        let group = rmp_serde::from_slice(&rmp_serde::to_vec(&changed).unwrap()).unwrap();
        assert_eq!(fields(&group), changed);
    }
}

#[test]
fn operations_write_only_the_records_that_have_changed() {
    fn writes(device: &mut Device, operation: impl FnOnce(&mut Device)) -> usize {
        device.groups.host().writes = 0;
        operation(device);
        device.groups.host().writes
    }
    let (_, group, mut devices) = trio();
    assert_connected(&group, &mut devices.each_mut());
    let [alice, bob, _] = &mut devices;
    let sync = |device: &mut Device| run(device.groups.sync()).unwrap();
    let notice = Notice::Group { group_id: group };
    let read = |device: &mut Device| run(device.groups.handle_notice(&notice)).unwrap();
    let take_events = |device: &mut Device| drop(run(device.groups.take_events()).unwrap());
    sync(alice);
    sync(bob);

    // One write stores the ciphertext, and one stores that the relay has accepted it.
    assert_eq!(writes(alice, |alice| alice.send(&group, "hello")), 2);
    assert_eq!(writes(alice, |alice| alice.send(&group, "hello")), 0);
    assert_eq!([writes(bob, read), writes(bob, read)], [1, 0]);
    assert_eq!([writes(bob, take_events), writes(bob, sync), writes(bob, sync)], [0, 0, 0]);
    assert_eq!(writes(bob, |bob| run(bob.groups.acknowledge(&group, &[u64::MAX])).unwrap()), 0);
    assert_eq!(writes(&mut bob.copy(), sync), 0);
}
