//! Fuzz target for the rules of a group.
//!
//! A fuzzer cannot sign, so the input is a script. Each step has 3 bytes, which select an action,
//! the device that makes the request, and an argument. The target checks that:
//!
//! - The relay accepts exactly the records of members and guests that the roster allows, and only
//!   listed devices write.
//! - A device reads no entry from before its addition or after its removal.
//! - A listed device can read each message until it acknowledges the message, or the message expires.
//! - The group's own timers finally delete all rows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use heliograph_roster::{Change, LinkProof, Roster};

use super::fixture::{
    Fixture, START_MS, TTL_MS, addition, founding, key, operation, secret, user, user_secret,
};
use crate::groups::{group::GroupError, operations::Action};

/// Three users with two devices, and two users with one.
const DEVICES: [&str; 8] =
    ["alice", "alice.2", "bob", "bob.2", "carol", "carol.2", "dave", "mallory"];
/// Maximum number of steps. Longer scripts are slow, and reach no further rules.
const MAX_STEPS: usize = 100;
/// The pauses of a script, which end just after a sweep, an id, a message and a day. The longest
/// script does not outlive its group.
const PAUSES_MS: [u64; 4] = [1001, 10_001, TTL_MS + 1, 24 * 60 * 60 * 1000];
/// Maximum number of timers that may fire in one pause. More would be an endless loop.
const MAX_TIMERS: usize = 1000;

/// The expected view of a device that the roster lists, or has listed.
#[derive(Default)]
struct Reader {
    /// The positions that the device may read.
    allowed: BTreeSet<u64>,
    /// The entries since the removal of its user, which it may read only if it is added again.
    missed: BTreeSet<u64>,
    /// The messages that it must be able to read, with the times at which they expire.
    unread: BTreeMap<u64, u64>,
}

struct Model {
    group: Fixture,
    roster: Roster,
    readers: BTreeMap<&'static str, Reader>,
    /// The due time and the body of each timer, by name.
    timers: BTreeMap<Bytes, (u64, Bytes)>,
    positions: Vec<u64>,
}

/// Runs the input as a script of requests to one group.
pub fn group(input: &[u8]) {
    let founding = founding(START_MS);
    let mut model = Model {
        roster: Roster::found(&founding).unwrap(),
        group: Fixture::found(founding).unwrap(),
        readers: BTreeMap::from([("alice", Reader::default())]),
        timers: BTreeMap::new(),
        positions: vec![0],
    };
    model.store_timers();
    for &[action, device, argument] in input.as_chunks().0.iter().take(MAX_STEPS) {
        model.step(action, DEVICES[usize::from(device) % DEVICES.len()], argument.into());
        model.store_timers();
    }
    DEVICES.into_iter().for_each(|device| model.read(device));
    model.run_timers(u64::MAX);
    assert!(model.group.entity.is_empty(), "rows remain after the last timer");
}

impl Model {
    fn step(&mut self, action: u8, device: &'static str, argument: usize) {
        let (other, link) = (DEVICES[argument % DEVICES.len()], ["link", "link 2"][argument % 2]);
        let change = match action % 16 {
            0 => Change::Add(user(other)),
            1 => Change::Remove(user(other)),
            2 => Change::Accept,
            3 => Change::Leave,
            4 => Change::SetAdmin { user: user(other), is_admin: argument < 128 },
            5 => Change::Device(addition(other)),
            6 => Change::Device(addition(other).removal(&user_secret(other)).unwrap()),
            7 => Change::CreateLink { link: key(link), uses: argument as u16 / 2 },
            8 => Change::CancelLink(key(link)),
            9 => {
                let proof = LinkProof::new(&secret(link), &self.roster.id(), &key(device));
                Change::Join { proof, device: addition(device) }
            }
            10 => return self.commit(device),
            11 => return self.send(device, &(argument % 4).to_string()),
            12 => return self.acknowledge(device, self.positions[argument % self.positions.len()]),
            13 => return self.read(device),
            14 => return self.share_file(device, &(argument % 4).to_string()),
            _ => {
                let until_ms = self.group.entity.now_ms + PAUSES_MS[argument % PAUSES_MS.len()];
                self.run_timers(until_ms);
                self.group.entity.now_ms = until_ms;
                return;
            }
        };
        self.change(device, change);
    }

    fn is_listed(&self, device: &str) -> bool {
        self.roster.is_listed(&user(device), &key(device))
    }

    fn change(&mut self, signer: &str, change: Change) {
        let removed = change.device().filter(|it| it.is_removal()).map(|it| it.id().to_owned());
        let has_link = matches!(&change, Change::Join { proof, .. } if self.roster.link(&proof.link).is_some());
        let records = self.group.sign([(signer, change)]);
        let expected = if has_link || self.roster.member(&user(signer)).is_some() {
            self.roster.apply(&records[0]).map_err(GroupError::InvalidRecord)
        } else {
            Err(GroupError::NotAMember)
        };
        assert_eq!(self.group.upload(signer, &records, false), expected);
        if let (Some(device), Ok(())) = (removed, expected) {
            self.readers.remove(&*device);
        }
        for device in DEVICES {
            if self.is_listed(device) {
                let reader = self.readers.entry(device).or_default();
                reader.allowed.append(&mut reader.missed);
            } else if let Some(reader) = self.readers.get_mut(device) {
                reader.unread.clear();
            }
        }
    }

    fn commit(&mut self, sender: &str) {
        let result = self.group.commit(sender);
        assert_eq!(result.is_ok(), self.is_listed(sender));
        result.into_iter().for_each(|position| self.add_entry(position));
    }

    fn send(&mut self, sender: &str, id: &str) {
        let send = operation(sender, self.group.messages(self.group.epoch, &[id], 1));
        match self.group.batch(&[send]).remove(0) {
            Ok(outcome) if outcome.appended > 0 => {
                assert!(self.is_listed(sender));
                self.add_entry(outcome.positions[0]);
            }
            Ok(duplicate) => assert!(self.positions.contains(&duplicate.positions[0])),
            Err(error) => assert!(!self.is_listed(sender), "{error}"),
        }
    }

    fn share_file(&mut self, sender: &str, file: &str) {
        let share = operation(sender, Action::ShareFile(file.to_owned()));
        assert_eq!(self.group.batch(&[share])[0].is_ok(), self.is_listed(sender));
    }

    fn add_entry(&mut self, position: u64) {
        assert!(self.positions.last() < Some(&position));
        self.positions.push(position);
        for device in DEVICES {
            let is_listed = self.is_listed(device);
            let Some(reader) = self.readers.get_mut(device) else { continue };
            if is_listed {
                reader.allowed.insert(position);
                reader.unread.insert(position, self.group.entity.now_ms + TTL_MS);
            } else {
                reader.missed.insert(position);
            }
        }
    }

    fn acknowledge(&mut self, device: &str, position: u64) {
        let result =
            self.group.batch(&[operation(device, Action::Acknowledge(position))]).remove(0);
        assert_eq!(result.is_ok(), self.readers.contains_key(device));
        if let Some(reader) = self.readers.get_mut(device) {
            reader.unread.retain(|unread, _| *unread > position);
        }
    }

    fn read(&mut self, device: &str) {
        let Some(reader) = self.readers.get(device) else {
            return assert_eq!(self.group.read(device, 0), Err(GroupError::NotAMember));
        };
        let mut found = BTreeSet::new();
        for _ in 0..MAX_STEPS {
            let page = self.group.read(device, found.last().copied().unwrap_or(0)).unwrap();
            found.extend(page.entries.iter().map(|entry| entry.position));
            if !page.more {
                break;
            }
        }
        assert!(found.is_subset(&reader.allowed), "{device} reads too much");
        for (position, expires_ms) in &reader.unread {
            let has_expired = *expires_ms <= self.group.entity.now_ms;
            assert!(has_expired || found.contains(position), "{device} has lost a message");
        }
    }

    /// Takes the timers from the latest transaction, as a shard would.
    fn store_timers(&mut self) {
        for timer in std::mem::take(&mut self.group.change).timers {
            match timer.schedule {
                Some((delay_ms, body)) => {
                    self.timers.insert(timer.name, (self.group.entity.now_ms + delay_ms, body))
                }
                None => self.timers.remove(&timer.name),
            };
        }
    }

    fn run_timers(&mut self, until_ms: u64) {
        for _ in 0..MAX_TIMERS {
            let due = self.timers.iter().filter(|(_, (due_ms, _))| *due_ms <= until_ms);
            let Some((name, _)) = due.min_by_key(|(_, (due_ms, _))| *due_ms) else { return };
            let (due_ms, body) = self.timers.remove(&name.clone()).unwrap();
            self.group.fire(due_ms.saturating_sub(self.group.entity.now_ms), body);
            self.store_timers();
        }
        panic!("the timers do not end");
    }
}
