//! What happened in a run, in the order of one monotonic clock.
//!
//! Every operation begins with [`Phase::Invoke`] and ends with at most one of [`Phase::Ok`],
//! [`Phase::Fail`] (certainly not done) and [`Phase::Unknown`] (perhaps done). An operation
//! without an end is as good as unknown. Deliveries and skipped ranges have no invocation of
//! their own: they are seen in a *reading*, which has one.

use std::{
    io::Write,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub use crate::faults::Fault;

/// The process number of whoever inflicts faults, and runs the cluster.
pub(crate) const NEMESIS_PROCESS: u32 = 0;

/// A mailbox of the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MailboxNumber(pub u32);

/// A message of the workload: unique in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MessageNumber(pub u64);

/// One WebSocket connection or one REST receive; unique in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReadId(pub u64);

/// How far an operation is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// It begins.
    Invoke,
    /// It was done.
    Ok,
    /// It was certainly not done.
    Fail,
    /// Perhaps it was done.
    Unknown,
}

/// What was done or seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "kebab-case")]
pub enum Operation {
    /// A message was sent. *Ok* is the relay's promise: accepted.
    Send {
        /// To whom.
        mailbox: MailboxNumber,
        /// 0 to 3.
        priority: u8,
        /// Which.
        message: MessageNumber,
    },
    /// A recipient began (invoke) or ended a reading.
    Read {
        /// Of this mailbox.
        mailbox: MailboxNumber,
        /// Which reading.
        #[serde(rename = "reading")]
        read_id: ReadId,
    },
    /// A message was seen by its recipient (always *ok*).
    Deliver {
        /// The mailbox it came from.
        mailbox: MailboxNumber,
        /// In which reading.
        #[serde(rename = "reading")]
        read_id: ReadId,
        /// 0 to 3, as the relay said.
        priority: u8,
        /// As the relay said.
        seq: u64,
        /// Which message, `None` when the id is none of this run's.
        message: Option<MessageNumber>,
        /// Whether content and sender are those that were sent.
        #[serde(rename = "intact")]
        integrity: Integrity,
    },
    /// Numbers that will never come (always *ok*).
    Skipped {
        /// The mailbox.
        mailbox: MailboxNumber,
        /// In which reading.
        #[serde(rename = "reading")]
        read_id: ReadId,
        /// 0 to 3.
        priority: u8,
        /// First number.
        from: u64,
        /// Last number.
        to: u64,
    },
    /// Messages were acknowledged. *Ok* means that the relay answered.
    Acknowledge {
        /// The mailbox.
        mailbox: MailboxNumber,
        /// Which messages.
        messages: Vec<MessageNumber>,
    },
    /// What was still pending in a mailbox when everything had settled (always *ok*).
    #[serde(rename = "residue")]
    FinalRead {
        /// The mailbox.
        mailbox: MailboxNumber,
        /// How many messages.
        pending: u64,
    },
    /// A fault, from the moment it is inflicted (invoke) until it is known what came of it:
    /// *installed* (ok), *skipped* (fail) or *indeterminate* (unknown).
    Fault {
        /// What it is.
        #[serde(flatten)]
        fault: Fault,
        /// Whom it hit.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[serde(rename = "hit")]
        targets: Vec<NodeRoles>,
        /// Why it was skipped or is indeterminate; what showed that it is installed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "why")]
        reason: Option<String>,
    },
    /// A frame of a live stream was written to a socket (always *ok*).
    SendLive {
        /// To whom.
        mailbox: MailboxNumber,
        /// Which: unique in a run, rising for each sender.
        frame: MessageNumber,
    },
    /// A frame of a live stream came (always *ok*).
    #[serde(rename = "see-live")]
    ReceiveLive {
        /// To whom.
        mailbox: MailboxNumber,
        /// Which, `None` when it is none of this run's.
        frame: Option<MessageNumber>,
        /// Whether it is what was sent.
        #[serde(rename = "intact")]
        integrity: Integrity,
    },
    /// A device was registered at a node. *Ok* is the relay's promise that its key works.
    Register {
        /// Which device; unique in a run.
        device: u32,
        /// At which node.
        node: u16,
    },
    /// A registered device's key was used at a node: taken (ok), refused (fail), no answer
    /// (unknown).
    Authenticate {
        /// Which device.
        device: u32,
        /// At which node.
        node: u16,
    },
    /// An operator made an invitation: an entity that tells the list of all of it, and when it is over.
    Invite {
        /// Which; unique in a run.
        invitation: u32,
        /// Whether it is still good when the run ends.
        #[serde(rename = "stays")]
        outlives_run: bool,
    },
    /// What the list of invitations said when everything had settled (always *ok*).
    #[serde(rename = "invited")]
    ListInvitations {
        /// Which were there, as often as they were.
        invitations: Vec<u32>,
    },
    /// An account gave messages away, each to an entity of its own that gives it back.
    Spend {
        /// Which; unique in a run.
        account: u32,
        /// How many.
        units: u32,
    },
    /// What an account had when everything had settled (always *ok*).
    Balance(Balance),
    /// A node said for which groups it acts as leader (always *ok*).
    #[serde(rename = "acts")]
    Leadership {
        /// The node.
        node: u16,
        /// When it was asked, as `at`.
        #[serde(rename = "asked")]
        requested_at: Duration,
        /// Group and term.
        groups: Vec<(u32, u64)>,
    },
    /// A node reported the cluster's health (always *ok*).
    Health {
        /// The node that responded.
        node: u16,
        /// When the request was sent, on the same clock as `at`.
        #[serde(rename = "asked")]
        requested_at: Duration,
        /// Whether the status was `healthy`.
        is_healthy: bool,
        /// The distinct sets of voters among all groups.
        voters: Vec<Vec<u16>>,
    },
    /// What a replica holds when all had caught up (always *ok*).
    Replica {
        /// On which node.
        node: u16,
        /// Of which group.
        group: u32,
        /// Up to where.
        applied_index: u64,
        /// What it says of devices and mailboxes.
        digest: String,
        /// How many blobs it holds.
        #[serde(default)]
        blobs: u64,
        /// How many of them are not whole on the node's disk.
        #[serde(default)]
        #[serde(rename = "lacking")]
        missing_blobs: u64,
    },
    /// What a node uses (always *ok*).
    Resources {
        /// The node.
        node: u16,
        /// When.
        #[serde(rename = "moment")]
        sample_point: SamplePoint,
        /// Resident memory that is not of files.
        anonymous_bytes: u64,
        /// Open file descriptors.
        #[serde(rename = "descriptors")]
        open_fds: u64,
        /// Threads.
        threads: u64,
    },
    /// A node logged something that somebody must look at (always *ok*).
    #[serde(rename = "logged")]
    ErrorLogged {
        /// The node.
        node: u16,
        /// The line.
        line: String,
        /// Which expectation of the profile it meets, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected: Option<String>,
    },
    /// A node's whole log was read (always *ok*).
    #[serde(rename = "log-read")]
    LogScanned {
        /// The node.
        node: u16,
        /// How many lines.
        lines: u64,
    },
}

/// What an account has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balance {
    /// Which.
    pub account: u32,
    /// How many messages it began with.
    #[serde(rename = "had")]
    pub initial: u64,
    /// How many it has.
    #[serde(rename = "left")]
    pub remaining: u64,
    /// How many it has given away.
    #[serde(rename = "taken")]
    pub debited: u64,
    /// How often it was told that one comes back.
    #[serde(rename = "returned")]
    pub refunded: u64,
}

impl Balance {
    /// Whether everything has come back, each once.
    pub fn is_settled(&self) -> bool {
        self.remaining == self.initial && self.refunded == self.debited
    }
}

/// Whether a delivered message is what was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Integrity {
    /// It is.
    #[serde(rename = "yes")]
    Intact,
    /// Content or sender differ.
    #[serde(rename = "no")]
    Corrupt,
}

/// A node that a fault hit, and what it was at that moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRoles {
    /// The node.
    pub node: u16,
    /// How many groups it led.
    #[serde(rename = "leads")]
    pub leader_count: u32,
    /// How many replicas it held.
    #[serde(rename = "holds")]
    pub replica_count: u32,
}

/// Whether resources were read before the first fault or after everything had settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SamplePoint {
    /// Before the first fault.
    #[serde(rename = "before")]
    Baseline,
    /// When everything had settled.
    #[serde(rename = "after")]
    Final,
}

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Since the start of the run, monotonic.
    pub at: Duration,
    /// Which of the run's clients; 0 is the one that inflicts faults.
    pub process: u32,
    /// How far the operation is.
    pub phase: Phase,
    /// The operation.
    #[serde(flatten)]
    pub operation: Operation,
}

/// Everything that happened in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// In the order of time.
    pub events: Vec<Event>,
}

impl History {
    /// Writes one JSON object a line.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn save(&self, path: &Path) -> anyhow::Result<()> {
        let mut file = std::io::BufWriter::new(std::fs::File::create(path)?);
        for event in &self.events {
            serde_json::to_writer(&mut file, event)?;
            file.write_all(b"\n")?;
        }
        file.flush()?;
        Ok(())
    }

    /// Reads what [`Self::save`] wrote.
    ///
    /// # Errors
    /// When the file cannot be read or a line is no event.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path)?;
        let events = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        Ok(Self { events })
    }
}

/// The most events a recorder takes, at about 100 bytes each: a run must not take its machine's
/// memory.
const MAX_EVENTS: usize = 16_000_000;

/// Takes down a history while it happens; clones write into the same one.
#[derive(Clone, Debug)]
pub struct Recorder {
    started_at: Instant,
    events: Arc<Mutex<Vec<Event>>>,
    max_events: usize,
}

impl Recorder {
    /// An empty history that starts at `started`.
    pub fn new(started_at: Instant) -> Self {
        Self::with_max_events(started_at, MAX_EVENTS)
    }

    fn with_max_events(started_at: Instant, max_events: usize) -> Self {
        Self { started_at, events: Arc::default(), max_events }
    }

    /// Takes down an event at the present time.
    ///
    /// # Panics
    /// When the run goes on long after [`Self::is_nearly_full`].
    pub fn record(&self, process: u32, phase: Phase, operation: Operation) {
        let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        assert!(events.len() < self.max_events, "a run of more than {} events", self.max_events);
        // The time is read under the lock, so that the order of the list is the order of time.
        let at = self.started_at.elapsed();
        events.push(Event { at, process, phase, operation });
    }

    /// Whether the run should end because its history has grown too long: there is room left for
    /// what its end tells.
    pub fn is_nearly_full(&self) -> bool {
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        events.len() >= self.max_events / 8 * 7
    }

    /// The history of a run that has ended; the recorder is empty then.
    pub fn take_history(&self) -> History {
        let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        History { events: std::mem::take(&mut events) }
    }

    /// The history so far.
    pub fn history(&self) -> History {
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner).clone();
        History { events }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorder_reports_nearly_full_before_limit() {
        let recorder = Recorder::with_max_events(Instant::now(), 16);
        let read = Operation::Read { mailbox: MailboxNumber(1), read_id: ReadId(1) };
        for _ in 0..14 {
            assert!(!recorder.is_nearly_full());
            recorder.record(1, Phase::Invoke, read.clone());
        }
        assert!(recorder.is_nearly_full());
        assert_eq!(recorder.take_history().events.len(), 14);
        assert!(!recorder.is_nearly_full());
    }

    #[test]
    fn history_round_trips_through_file() {
        let recorder = Recorder::new(Instant::now());
        let mailbox = MailboxNumber(3);
        let message = MessageNumber(7);
        let send = Operation::Send { mailbox, priority: 2, message };
        recorder.record(1, Phase::Invoke, send.clone());
        recorder.record(1, Phase::Ok, send);
        let targets = vec![NodeRoles { node: 1, leader_count: 5, replica_count: 17 }];
        let fault = Fault::Kill { nodes: vec![1, 2] };
        recorder.record(0, Phase::Invoke, Operation::Fault { fault, targets, reason: None });
        let links = crate::faults::Impairment { loss_per_mille: 7, ..Default::default() };
        let reason = Some("12 datagrams were lost".to_owned());
        let fault = Fault::Links { links };
        recorder.record(0, Phase::Ok, Operation::Fault { fault, targets: Vec::new(), reason });
        let deliver = Operation::Deliver {
            mailbox,
            read_id: ReadId(9),
            priority: 2,
            seq: 1,
            message: Some(message),
            integrity: Integrity::Intact,
        };
        recorder.record(2, Phase::Ok, deliver);
        let history = recorder.history();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        history.save(&path).unwrap();
        assert_eq!(History::load(&path).unwrap(), history);
        assert!(history.events.windows(2).all(|pair| pair[0].at <= pair[1].at));
    }
}
