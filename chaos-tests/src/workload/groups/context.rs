//! The state that the devices of the group workload share.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{
    history::{GroupEvent, Operation, Phase},
    recorder::Recorder,
    workload::generator::MessageGenerator,
};

/// The client number of the first device in the history, far above those of the other workloads.
const FIRST_PROCESS: u32 = 1 << 30;

/// An entry of a group's log, in the format of the relay's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Entry {
    pub(super) position: u64,
    pub(super) previous: u64,
    pub(super) epoch: u64,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) sender: String,
    pub(super) id: String,
    pub(super) content: String,
    pub(super) add: Vec<String>,
    pub(super) remove: Vec<String>,
    pub(super) welcome: Option<String>,
}

impl Entry {
    pub(super) fn is_commit(&self) -> bool {
        self.kind == "commit"
    }
}

/// The state that all devices share.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) recorder: Recorder,
    pub(super) generator: MessageGenerator,
    /// The ids of the groups. A group's index is its number in the history.
    pub(super) groups: Vec<String>,
    pub(super) users: Vec<String>,
    /// The contact links of all users.
    pub(super) contacts: Vec<String>,
    pub(super) started_at: Instant,
    /// Makes the devices start no more sends, changes or crashes.
    pub(super) stop_acting: CancellationToken,
    /// Makes the devices exit.
    pub(super) stop_reading: CancellationToken,
    /// For each group, the entries that any device has read, by position.
    logs: Vec<Mutex<BTreeMap<u64, Entry>>>,
}

impl Context {
    pub(super) fn new(
        recorder: &Recorder,
        generator: MessageGenerator,
        groups: Vec<String>,
        users: Vec<String>,
        contacts: Vec<String>,
    ) -> Self {
        Self {
            recorder: recorder.clone(),
            generator,
            logs: groups.iter().map(|_| Mutex::default()).collect(),
            groups,
            users,
            contacts,
            started_at: Instant::now(),
            stop_acting: CancellationToken::new(),
            stop_reading: CancellationToken::new(),
        }
    }

    /// Returns the entries of a group that any device has read.
    pub(super) fn log(&self, group: u32) -> MutexGuard<'_, BTreeMap<u64, Entry>> {
        self.logs[group as usize].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of a group, if the id belongs to this run.
    pub(super) fn group_number(&self, id: &str) -> Option<u32> {
        (0..).zip(&self.groups).find(|(_, known)| *known == id).map(|(number, _)| number)
    }

    /// Returns the number of a device, or `u32::MAX` if the id does not belong to this run.
    pub(super) fn device_number(&self, id: &str) -> u32 {
        let suffix = id.strip_prefix(self.generator.device_prefix());
        suffix.and_then(|suffix| suffix.strip_prefix('-')?.parse().ok()).unwrap_or(u32::MAX)
    }

    pub(super) fn record(&self, device: u32, phase: Phase, operation: Operation) {
        self.recorder.record(FIRST_PROCESS + device, phase, operation);
    }

    /// Records a successful event of a device in a group.
    pub(super) fn observe(&self, device: u32, group: u32, event: GroupEvent) {
        self.record(device, Phase::Ok, Operation::Group { device, group, event: Box::new(event) });
    }
}
