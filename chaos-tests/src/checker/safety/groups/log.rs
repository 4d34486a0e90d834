//! Rebuilds the log of an MLS group from the entries and records that its devices have read.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    checker::verdict::{Anomaly, CheckResult, GroupViolation},
    history::{GroupEvent, MessageNumber, MlsLogEntry, Phase, RosterState},
};

/// The facts that follow from a group's log, up to the first entry that no device has read.
#[derive(Default)]
pub(super) struct Log<'a> {
    pub(super) group: u32,
    /// The devices that have attacked the group.
    pub(super) hostile: BTreeSet<u32>,
    /// The states of the roster, by length.
    pub(super) rosters: BTreeMap<usize, &'a RosterState>,
    /// For each message in the log, the devices that were listed then, except its sender.
    pub(super) readers: BTreeMap<MessageNumber, BTreeSet<u32>>,
    /// For each message of an honest device, the honest readers that have accepted, then or later.
    pub(super) recipients: BTreeMap<MessageNumber, BTreeSet<u32>>,
    /// The ids of the commits in the log.
    pub(super) commits: BTreeSet<&'a String>,
    /// The messages that a device has encrypted for the group, whether or not they are in the log.
    pub(super) encrypted: BTreeSet<MessageNumber>,
}

impl<'a> Log<'a> {
    /// Follows the log from its start, and reports forks and restarts. Once the run `is_finished`,
    /// every entry that a device has read must be part of that log.
    pub(super) fn rebuild(
        group: u32,
        events: &[(u32, Phase, &'a GroupEvent)],
        is_finished: bool,
        result: &mut CheckResult,
    ) -> Self {
        let mut log = Self { group, ..Self::default() };
        let (mut successors, mut messages) = (BTreeMap::new(), BTreeMap::new());
        for &(device, _, event) in events {
            match event {
                GroupEvent::Read(entry) => {
                    result.checked_count += 1;
                    if *successors.entry(entry.previous).or_insert(entry) != entry {
                        result.add_anomaly(log.fork(entry));
                    }
                }
                GroupEvent::Roster(roster) => {
                    result.checked_count += 1;
                    let length = roster.length;
                    if *log.rosters.entry(length).or_insert(roster) != roster {
                        result.add_anomaly(Anomaly::GroupRosterForked { group, length });
                    }
                }
                GroupEvent::Encrypted { message, entry } => {
                    messages.insert(entry, *message);
                    log.encrypted.insert(*message);
                }
                GroupEvent::Attack { .. } => log.hostile.extend([device]),
                _ => {}
            }
        }
        let entries = log.follow(&mut successors, result);
        if let Some(entry) = successors.values().next().filter(|_| is_finished) {
            result.add_anomaly(log.fork(entry));
        }
        if log.hostile.is_empty() {
            log.check_restarts(&entries, result);
        }
        log.index(&entries, &messages);
        log
    }

    /// Takes the entries out of `successors` in order, as long as their rosters are known.
    fn follow(
        &self,
        successors: &mut BTreeMap<u64, &'a MlsLogEntry>,
        result: &mut CheckResult,
    ) -> Vec<&'a MlsLogEntry> {
        let (mut entries, mut position, mut epoch, mut length) = (Vec::new(), 0, 0, 0);
        while let Some(&entry) = successors.get(&position)
            && let Some(roster) = self.rosters.get(&entry.roster_length)
        {
            successors.remove(&position);
            let is_next = entry.position > position && entry.epoch == epoch;
            if !is_next || roster.length < length || !roster.listed.contains(&entry.sender) {
                result.add_anomaly(self.fork(entry));
            }
            (position, length) = (entry.position, roster.length);
            if entry.is_commit {
                epoch = position;
            }
            entries.push(entry);
        }
        entries
    }

    /// Checks that only devices without an MLS group have restarted. A removal ends the MLS group.
    fn check_restarts(&self, entries: &[&MlsLogEntry], result: &mut CheckResult) {
        let (mut leaves, mut length) = (BTreeSet::new(), 0);
        for commit in entries.iter().filter(|entry| entry.is_commit) {
            let rosters = self.rosters.range(length..).map(|(_, roster)| roster);
            let mut rosters = rosters.take_while(|roster| roster.length <= commit.roster_length);
            let has_ended = rosters.any(|roster| !leaves.is_subset(&roster.listed));
            if has_ended || !leaves.contains(&commit.sender) {
                leaves = BTreeSet::from([commit.sender]);
            } else if commit.add.iter().any(|added| leaves.contains(added)) {
                let (group, position) = (self.group, commit.position);
                result.add_anomaly(Anomaly::GroupRestarted { group, position });
            }
            leaves.extend(commit.add.iter().copied());
            length = commit.roster_length;
        }
    }

    /// Records the commits, and the devices that may and must decrypt each message.
    fn index(&mut self, entries: &[&'a MlsLogEntry], messages: &BTreeMap<&String, MessageNumber>) {
        let mut accepted_until = BTreeMap::new();
        for roster in self.rosters.values() {
            let honest = roster.accepted.difference(&self.hostile);
            accepted_until.extend(honest.map(|device| (*device, roster.length)));
        }
        for &entry in entries {
            if entry.is_commit {
                self.commits.insert(&entry.id);
            } else if let Some(message) = messages.get(&entry.id) {
                let listed = self.rosters[&entry.roster_length].listed.iter().copied();
                let others = listed.filter(|device| *device != entry.sender);
                self.readers.entry(*message).or_default().extend(others.clone());
                if !self.hostile.contains(&entry.sender) {
                    let reads =
                        |device: &u32| accepted_until.get(device) >= Some(&entry.roster_length);
                    self.recipients.entry(*message).or_default().extend(others.filter(reads));
                }
            }
        }
    }

    fn fork(&self, entry: &MlsLogEntry) -> Anomaly {
        Anomaly::GroupLogForked { group: self.group, position: entry.position }
    }

    /// Returns the anomaly for a message of this group.
    pub(super) fn anomaly(
        &self,
        device: u32,
        message: Option<MessageNumber>,
        violation: GroupViolation,
    ) -> Anomaly {
        Anomaly::GroupMessage { group: self.group, device, message, violation }
    }
}
