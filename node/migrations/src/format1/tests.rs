//! Tests for states that a cluster passes through too briefly to be captured in the fixture. The
//! tests in `node/tests/commands/past_formats/format1.rs` cover the other rows.

use std::{collections::BTreeMap, sync::Arc};

use heliograph_storage::{GroupId, SledConfig, SledStore, SnapshotStore, StateStore};
use rmpv::Value::{self, Nil};

use super::{
    RowError, Source, Survey,
    keys::{self, kind, part, shard},
    values::{self, array},
};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A network whose id changes, and its new id.
const NETWORK: (u64, u64) = (1 << 63 | 5, 5);
const USER: u64 = 77;
const NOW_MS: u64 = 1000;

/// Converts a shard with these rows, and returns the survey with the new rows.
fn try_convert(
    rows: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>,
) -> super::Result<(Survey, Rows)> {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] =
        ["old", "new"].map(|name| SnapshotStore::open(&dir.path().join(name)).unwrap());
    let mut rows = Rows::from_iter(rows);
    rows.insert(keys::shard_row(shard::CLOCK, &[]), row(1, &array![NOW_MS, 0]));
    let mut builder = old.build(GroupId(1), "applied".into())?;
    rows.iter().try_for_each(|(key, value)| builder.add_row(key, value))?;
    let source =
        Source { info: builder.finish()?, snapshots: &old, blobs: None, on_progress: &drop };
    let mut survey = Survey::default();
    survey.add(&source)?;
    let scratch: Arc<dyn StateStore> =
        Arc::new(SledStore::open(&dir.path().join("rows"), SledConfig::default())?.0);
    let (info, _) = super::convert(&source, &survey, &scratch, &new)?;
    rows.clear();
    new.for_each_row(&info, &mut |key, value| drop(rows.insert(key.to_vec(), value.to_vec())))?;
    Ok((survey, rows))
}

fn convert(rows: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> Rows {
    try_convert(rows).unwrap().1
}

fn row(version: u8, value: &Value) -> Vec<u8> {
    values::write(&[version], value)
}

fn get(rows: &Rows, key: &[u8]) -> Value {
    values::decode(&rows[key]).unwrap()
}

fn variant(name: &str, data: impl Into<Value>) -> Value {
    Value::Map(vec![(name.into(), data.into())])
}

/// Returns the key prefix of an entity in slot 9.
fn entity(kind: u16, name: &str) -> Vec<u8> {
    let length = u8::try_from(name.len()).unwrap();
    [&[0, 9, 7][..], &kind.to_be_bytes(), &[length], name.as_bytes()].concat()
}

fn key(kind: u16, name: &str, part: u8, row: &str) -> Vec<u8> {
    [&entity(kind, name), &[part][..], row.as_bytes()].concat()
}

fn inbox(kind: u16, name: &str, body: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let key = keys::shard_row(shard::INBOX, &[&entity(kind, name), &[0; 8]]);
    (key, row(1, &array![array![kind::ACCOUNT, "owner"], body, 0]))
}

fn outbox(seq: u8, kind: u16, name: &str, body: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let data = array![array![9, array![kind, name]], array![kind::ACCOUNT, "owner"], body];
    (keys::shard_row(shard::OUTBOX, &[&[0; 9], &[seq]]), row(1, &variant("Entity", data)))
}

/// Returns a message that the client [`USER`] in `network` has caused.
fn owned(network: u64, message: &[u8]) -> Vec<u8> {
    [&values::write(&[0], &array![network, USER, false])[..], message].concat()
}

fn usage_key(kind: u8, is_network: bool, id: u64) -> Vec<u8> {
    keys::shard_row(kind, &[&[is_network.into()], &id.to_be_bytes()])
}

fn account(name: &str, shared_grants: Value) -> (Vec<u8>, Vec<u8>) {
    let (none, usage) = (|| array![], array![0, 0, 0, 0, 0, 0]);
    let account = array![Nil, 0, 0, 0, 0, none(), Nil, none(), none(), shared_grants, usage, 0, 0];
    (key(kind::ACCOUNT, name, part::DATA, ""), row(13, &account))
}

#[test]
fn queued_messages_are_converted_counted_and_charged() {
    let release = variant("ReleaseKey", array![array![1], 2]);
    let key_accepted = row(13, &variant("KeyAccepted", array!["ann", array![1]]));
    let counts = keys::shard_row(shard::COUNTS, &[]);
    let dead_letter = |seq: u8, kind: u16| {
        let message = array![array![kind, "from"], &[9, 0xc1][..], 5];
        let letter = array![array![9, array![kind, "to"]], message, 0, "message-refused", ""];
        (keys::shard_row(shard::DEAD_LETTER, &[&[0; 7], &[seq]]), row(1, &letter))
    };
    let rows = convert([
        (counts.clone(), row(1, &array![11, 12, 3, 0, 99, 13, 1, array![2, 0]])),
        inbox(kind::NODE, "radio", &owned(NETWORK.0, &row(22, &release))),
        inbox(kind::NODE, "other radio", &owned(NETWORK.0, &key_accepted)),
        inbox(kind::NOTICE_LIMIT, "bob", &row(2, &"Due".into())),
        dead_letter(1, kind::GROUP),
        dead_letter(2, kind::NODE),
        outbox(1, kind::NODE, "radio", &owned(NETWORK.0, &key_accepted)),
    ]);
    let body = owned(NETWORK.1, &row(21, &release));
    let cost = (body.len() + 192) * 3;
    let usage = row(1, &array![0, 0, 0, cost, 0, 0, 1]);
    let expected = Rows::from([
        (keys::shard_row(shard::CLOCK, &[]), row(1, &array![NOW_MS, 0])),
        (counts, row(1, &array![11, 12, 1, 0, 13, 1, array![1, 0]])),
        inbox(kind::NODE, "radio", &body),
        dead_letter(2, kind::NODE),
        outbox(1, kind::USED_CHALLENGE, "radio", &row(1, &array![])),
        (usage_key(shard::USAGE, false, USER), usage.clone()),
        (usage_key(shard::USAGE, true, NETWORK.1), usage),
    ]);
    assert_eq!(rows, expected);
}

#[test]
fn deliveries_on_their_way_to_a_radio_are_converted() {
    let delivery = |request| array![request, 0, 0, Nil, Nil, false, "Queued", 1, 2, 3, 4, 5];
    let adopt = |version, request| row(version, &variant("Adopt", delivery(request)));
    let deliver = |request| row(1, &variant("Deliver", array![request, "options"]));
    let take_over = |version, handover| row(version, &variant("TakeOver", handover));
    let rows = convert([
        outbox(1, kind::NODE, "radio", &adopt(21, array![1, "ann", "id", 2, "texts", 3])),
        outbox(2, kind::NODE, "radio", &take_over(20, array![1, 2, "reply target", 3, 4, 5])),
        outbox(3, kind::NODE, "radio", &deliver(array![1, 2, 3, 4, 5, 6])),
    ]);
    for (key, expected) in [
        outbox(1, kind::NODE, "radio", &adopt(20, array![1, "ann", "id", 2, array![], "texts", 3])),
        outbox(2, kind::NODE, "radio", &take_over(19, array![1, 2, 3, 4, 5])),
        outbox(3, kind::NODE, "radio", &deliver(array![1, 2, 3, 4, array![], 5, 6])),
    ] {
        assert_eq!(rows[&key], expected);
    }
}

#[test]
fn account_keeps_the_shared_plan_that_it_uses_or_is_about_to_get() {
    let grant = |until_ms: u64| array!["team", array![0, until_ms]];
    let shared = |owner: &str, until_ms| array![owner, grant(until_ms)];
    let invitation = row(10, &variant("PlanShared", shared("owner", 5000)));
    let rows = convert([
        account("active", array![shared("a", NOW_MS), shared("b", 2000), shared("c", 3000)]),
        account("ended", array![shared("a", 900), shared("b", 800)]),
        account("invited", array![shared("a", 900)]),
        account("alone", array![]),
        outbox(1, kind::ACCOUNT, "invited", &invitation),
    ]);
    for (name, expected) in [
        ("active", shared("b", 2000)),
        ("ended", shared("a", 900)),
        ("invited", array!["owner", Nil]),
        ("alone", array![Nil, Nil]),
    ] {
        let account = get(&rows, &key(kind::ACCOUNT, name, part::DATA, ""));
        assert_eq!(array![account[11].clone(), account[12].clone()], expected, "{name}");
    }
    let (key, expected) =
        outbox(1, kind::ACCOUNT, "invited", &row(10, &variant("PlanShared", grant(5000))));
    assert_eq!(rows[&key], expected);
}

#[test]
fn texts_of_a_deleted_account_that_wait_for_their_removal_are_not_counted() {
    let mut rows = vec![account("ann", array![])];
    for seq in 1..=3_u64 {
        let mut text = vec![Nil; 17];
        (text[6], text[10]) = (array!["rx"], seq.into());
        let (id, data) =
            (seq.to_string(), |name: &str| key(kind::ACCOUNT, "ann", part::DATA, name));
        let name = format!("m/{:.32}", blake3::hash(id.as_bytes()).to_hex().as_str());
        rows.push((data(&name), row(17, &text.into())));
        rows.push((data(&format!("t/{seq}")), row(1, &id.into())));
    }
    let timer = key(kind::ACCOUNT, "ann", part::TIMER, "sweep");
    // The third field is the time at which the timer was set during a clock jump.
    rows.push((timer.clone(), row(1, &array![2000, row(11, &variant("SweepMessages", 2)), 900])));
    let rows = convert(rows);
    let account = get(&rows, &key(kind::ACCOUNT, "ann", part::DATA, ""));
    assert_eq!([&account[5], &account[16]], [&1.into(), &2.into()], "inbound_count, deleted_seq");
    assert_eq!(
        get(&rows, &key(kind::ACCOUNT, "ann", part::DATA, "i/30000000000000003")),
        "3".into()
    );
    assert_eq!(get(&rows, &timer), array![2000, row(12, &"SweepMessages".into())]);
}

#[test]
fn ledger_adds_up_more_accounts_than_it_keeps_in_memory() {
    let users = 10_000_u64;
    let rows = convert((0..users).flat_map(|user| {
        let data = key(kind::AUTHOR, "author", part::DATA, &format!("x{user:05}"));
        let charge = array![array![array![NETWORK.0, user, false], true], 100, 7, false];
        [(keys::charge(&data), row(1, &charge)), (data, row(1, &true.into()))]
    }));
    let usage = |count: u64| array![0, 0, 7 * count, 100 * count, 100 * count, 0, 0];
    assert_eq!(get(&rows, &usage_key(shard::HEAVY_USAGE, true, NETWORK.1)), usage(users));
    assert!(!rows.contains_key(&usage_key(shard::USAGE, true, NETWORK.1)));
    assert!((0..users).all(|user| get(&rows, &usage_key(shard::USAGE, false, user)) == usage(1)));
}

#[test]
fn acme_certificate_and_account_move_to_the_keys_of_their_configuration() {
    let data = |name: &str| key(kind::CERTIFICATES, "acme", part::DATA, name);
    let hashed = |prefix, text: &str| data(&format!("{prefix}/{}", blake3::hash(text.as_bytes())));
    let (names, validity) = (|| array!["a.test", "b.test"], || array![1, 2]);
    let rows = convert([
        (data(""), row(7, &array![names(), "https://ca", 5, "chain", "key", validity(), 1])),
        (data("account"), row(4, &array!["https://ca", "credentials", 1, array![]])),
        (data("turn"), row(2, &array![5, 1])),
    ]);
    let certificate = array![names(), "https://ca", "chain", "key", validity(), 1];
    assert_eq!(rows[&hashed("certificate", "https://ca a.test b.test")], row(6, &certificate));
    assert_eq!(
        rows[&hashed("account", "https://ca ")],
        row(3, &array!["credentials", 1, array![]])
    );
    assert!(!rows.contains_key(&data("turn")));
}

#[test]
fn groups_of_the_other_half_of_a_split_are_not_counted() {
    for (slots, groups) in [(array![0, 10], 2), (array![10, 20], 0)] {
        let group = |name| (key(kind::GROUP, name, part::DATA, ""), row(1, &Nil));
        let ownership = (keys::shard_row(shard::OWNERSHIP, &[]), row(1, &array![0, slots]));
        let (survey, rows) = try_convert([group("a"), group("b"), ownership]).unwrap();
        assert_eq!((survey.losses.groups, rows.len()), (groups, 2));
    }
}

#[test]
fn row_of_another_format_stops_the_conversion() {
    let channel = (key(kind::CHANNEL, "channel", part::DATA, ""), row(3, &array![1, 2, 3]));
    assert!(matches!(try_convert([channel]), Err(RowError::Malformed)));
}
