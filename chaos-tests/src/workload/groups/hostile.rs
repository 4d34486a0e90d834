//! The requests with which the hostile member attacks its group.
//!
//! The hostile member runs the same app as the others, so it has valid keys. It is never an admin.
//! It knows every entry and record that any device has read, even after its removal.

use ed25519_dalek::SigningKey;
use heliograph_group::{Host as _, Key, RelayHost, Request};
use heliograph_roster::{Change, DeviceRecord, LinkProof, Record, Roster};
use serde_json::{Value, json};

use super::context::{ATTACKED_GROUP, Context, Entry, SignedRecord};
use crate::{
    history::{GroupAttack, GroupEvent, Operation, Phase},
    workload::generator::random_content,
};

/// The share of steps in which a listed device posts an entry. Each one makes the honest members
/// restart, so more would leave little time for their messages.
const ENTRY_PROBABILITY: f64 = 0.3;
/// The number of latest entries of which one is replayed. They span several MLS groups.
const REPLAYED_ENTRIES: usize = 64;
/// The size of a junk object, which is that of a short message.
const JUNK_BYTES: usize = 200;
/// The codes with which the relay refuses a request for its content, and not as outdated.
const REFUSALS: [&str; 2] = ["invalid_record", "not_a_member"];

/// The kind of an attack, its route within the group, and its body.
type Attempt = (GroupAttack, &'static str, Value);

/// Submits a record and sometimes an entry, and records each definite outcome.
pub(super) async fn attack(host: &mut RelayHost, device: u32, key: &SigningKey, context: &Context) {
    let group = ATTACKED_GROUP;
    let Some(roster) = context.chain(group).last().map(|(_, roster)| roster.clone()) else {
        return;
    };
    let is_listed = roster.device(&Key::of(key)).is_some();
    let posts_entry = !is_listed || rand::random_bool(ENTRY_PROBABILITY);
    let entry = if posts_entry { entry_attempt(&roster, context) } else { None };
    let record = record_attempt(&roster, key, context);
    for (attack, route, body) in [entry, Some(record)].into_iter().flatten() {
        let path = format!("/api/v1/groups/{}/{route}", roster.id());
        let request = Request { method: "POST", path, body: Some(body), range: None };
        let phase = match host.request(request).await {
            Ok(_) => Phase::Ok,
            Err(error) if REFUSALS.contains(&error.code.as_str()) => Phase::Fail,
            Err(_) => continue,
        };
        let event = Box::new(GroupEvent::Attack { attack, is_listed });
        context.record(device, phase, Operation::Group { device, group, event });
    }
}

/// Returns junk or a replay for the current epoch, or `None` if no device has read the log yet.
fn entry_attempt(roster: &Roster, context: &Context) -> Option<Attempt> {
    let log = context.log(ATTACKED_GROUP);
    let (epoch, head) = (log.values().next_back()?.next_epoch(), roster.head());
    let id = format!("{:032x}", rand::random::<u128>());
    let message = |attack: GroupAttack, content: &str| -> Attempt {
        let messages = [json!({"id": id, "content": content})];
        (attack, "messages", json!({"epoch": epoch, "roster": head, "messages": messages}))
    };
    let commit =
        |attack: GroupAttack, content: &str, add: &[Key], welcome: Option<&str>| -> Attempt {
            let mut body =
                json!({"id": id, "epoch": epoch, "roster": head, "commit": content, "add": add});
            if let Some(welcome) = welcome {
                body["welcome"] = json!(welcome);
            }
            (attack, "commits", body)
        };
    let junk = random_content(JUNK_BYTES);
    let old: &Entry =
        log.values().nth_back(rand::random_range(0..log.len().min(REPLAYED_ENTRIES)))?;
    Some(match rand::random_range(0..4) {
        0 => message(GroupAttack::JunkMessage, &junk),
        1 => {
            let devices = roster.devices().map(|(_, device)| device.key);
            let add: Vec<Key> = devices.filter(|_| rand::random_bool(0.5)).collect();
            commit(GroupAttack::JunkCommit, &junk, &add, Some(junk.as_str()))
        }
        _ if old.is_commit() => {
            commit(GroupAttack::ReplayedEntry, &old.content, &old.add, old.welcome.as_deref())
        }
        _ => message(GroupAttack::ReplayedEntry, &old.content),
    })
}

/// Returns a forbidden record or an old record. Both come with the receipt of an old record.
fn record_attempt(roster: &Roster, key: &SigningKey, context: &Context) -> Attempt {
    let chain = context.chain(ATTACKED_GROUP);
    let old_index = rand::random_range(0..roster.length());
    let old = chain[old_index].0.clone();
    let (attack, index, record) = match rand::random_range(0..4) {
        0 => (GroupAttack::RepeatedRecord, old_index, old),
        1 => (GroupAttack::MovedRecord, roster.length(), old),
        _ => {
            let records = chain.iter().flat_map(|(signed, _)| Record::decode(&signed.record));
            let mut devices = records.filter_map(|record| record.change().device().cloned());
            let addition = devices.find(|device| device.key() == Key::of(key));
            let change = forbidden_change(roster, context.hostile_user(), key, addition);
            let record = Record::sign(roster.head(), change, key).encode().into();
            (GroupAttack::ForbiddenRecord, roster.length(), SignedRecord { record, ..old })
        }
    };
    (attack, "roster", json!({"index": index, "records": [record]}))
}

/// Returns a change that a user without admin rights or a valid link may not make.
fn forbidden_change(
    roster: &Roster,
    user: Key,
    key: &SigningKey,
    addition: Option<DeviceRecord>,
) -> Change {
    let link = SigningKey::from_bytes(&rand::random());
    let mut changes = vec![
        Change::Add(user),
        Change::Add(Key::of(&link)),
        Change::Remove(roster.members()[0].user),
        Change::SetAdmin { user, is_admin: true },
        Change::CreateLink { link: Key::of(&link), uses: 1 },
    ];
    if let Some(device) = addition.filter(|_| roster.member(&user).is_none()) {
        let proof = LinkProof::new(&link, &roster.id(), &Key::of(key));
        changes.extend([
            Change::Accept,
            Change::Device(device.clone()),
            Change::Join { proof, device },
        ]);
    }
    let index = rand::random_range(0..changes.len());
    changes.swap_remove(index)
}
