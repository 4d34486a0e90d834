//! Rebuilds the log of an MLS group from the entries that its devices have read.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    checker::verdict::{Anomaly, CheckResult, GroupViolation},
    history::{GroupEvent, MessageNumber, MlsLogEntry, Phase},
};

/// The facts that follow from a group's log, up to the first entry that no device has read.
#[derive(Default)]
pub(super) struct Log<'a> {
    pub(super) group: u32,
    /// The members of each epoch.
    pub(super) members: BTreeMap<u64, BTreeSet<u32>>,
    /// For each message in the log, the members of its epoch except its sender.
    pub(super) readers: BTreeMap<MessageNumber, BTreeSet<u32>>,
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
        let fork =
            |entry: &MlsLogEntry| Anomaly::GroupLogForked { group, position: entry.position };
        for &(_, _, event) in events {
            match event {
                GroupEvent::Read(entry) => {
                    let first = *successors.entry(entry.previous).or_insert(entry);
                    if first != entry {
                        result.add_anomaly(fork(entry));
                    }
                }
                GroupEvent::Encrypted { message, entry } => {
                    messages.insert(entry, *message);
                    log.encrypted.insert(*message);
                }
                _ => {}
            }
        }
        let (mut position, mut epoch, mut members) = (0, 0, BTreeSet::new());
        while let Some(entry) = successors.remove(&position) {
            position = entry.position;
            if position <= entry.previous || entry.epoch != epoch {
                result.add_anomaly(fork(entry));
            }
            if entry.is_commit {
                if entry.add.iter().any(|added| members.contains(added)) {
                    result.add_anomaly(Anomaly::GroupRestarted { group, position });
                }
                members
                    .extend(entry.add.iter().copied().chain((epoch == 0).then_some(entry.sender)));
                members.retain(|member| !entry.remove.contains(member));
                epoch = position;
                log.members.insert(epoch, members.clone());
                log.commits.insert(&entry.id);
            } else if let Some(message) = messages.get(&entry.id) {
                let others = members.iter().copied().filter(|member| *member != entry.sender);
                log.readers.entry(*message).or_default().extend(others);
            }
        }
        if let Some(entry) = successors.values().next().filter(|_| is_finished) {
            result.add_anomaly(fork(entry));
        }
        log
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
