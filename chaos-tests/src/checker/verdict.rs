//! What a checker found.

use std::{fmt, time::Duration};

use serde::Serialize;

use super::availability::downtime::Downtime;
use crate::history::{Balance, MailboxNumber, MessageNumber};

/// How many findings of a check are kept in full; the rest is counted. Twenty show the pattern,
/// twenty thousand hide it.
const MAX_RECORDED_ANOMALIES: usize = 20;

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "finding", rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Anomaly {
    /// A message was accepted and never seen by its recipient.
    Lost {
        /// Where it was sent.
        mailbox: MailboxNumber,
        /// Which.
        message: MessageNumber,
    },
    /// A reading that began after a message's acknowledgement was answered showed it again.
    #[serde(rename = "back-after-acknowledgement")]
    RedeliveredAfterAck {
        /// Where.
        mailbox: MailboxNumber,
        /// Which.
        message: MessageNumber,
    },
    /// Something was delivered that nobody sent, or that was certainly refused.
    Unexpected {
        /// Where.
        mailbox: MailboxNumber,
        /// As the relay said.
        priority: u8,
        /// As the relay said.
        seq: u64,
    },
    /// A number came twice in one reading.
    #[serde(rename = "came-twice")]
    Duplicated {
        /// Where.
        mailbox: MailboxNumber,
        /// In which priority.
        priority: u8,
        /// The number.
        seq: u64,
    },
    /// A message came to another mailbox, or with another priority, than it was sent to.
    Misdelivered {
        /// Where it came.
        mailbox: MailboxNumber,
        /// Which.
        message: MessageNumber,
    },
    /// Content or sender of a message were changed.
    Corrupted {
        /// Where.
        mailbox: MailboxNumber,
        /// Which.
        message: MessageNumber,
    },
    /// One message has two numbers: it was stored twice.
    StoredTwice {
        /// Where.
        mailbox: MailboxNumber,
        /// Which.
        message: MessageNumber,
        /// Its two numbers.
        seqs: [u64; 2],
    },
    /// One number stands for two messages.
    #[serde(rename = "number-reused")]
    SeqReused {
        /// Where.
        mailbox: MailboxNumber,
        /// In which priority.
        priority: u8,
        /// The number.
        seq: u64,
    },
    /// A number was seen for the first time although an earlier one was neither seen nor skipped.
    Gap {
        /// Where.
        mailbox: MailboxNumber,
        /// In which priority.
        priority: u8,
        /// The next number that should have been seen.
        expected: u64,
        /// What came.
        seq: u64,
    },
    /// A number was seen for the first time after a later one.
    OutOfOrder {
        /// Where.
        mailbox: MailboxNumber,
        /// In which priority.
        priority: u8,
        /// The highest number seen before.
        highest: u64,
        /// What came.
        seq: u64,
    },
    /// A message whose sending began after another was accepted has a lower number than it.
    AcceptedOutOfOrder {
        /// Where.
        mailbox: MailboxNumber,
        /// The later message.
        message: MessageNumber,
        /// Its number.
        seq: u64,
        /// A number that was accepted before the sending began.
        accepted_before: u64,
    },
    /// Messages were still pending when everything had been acknowledged.
    #[serde(rename = "residue")]
    NotDrained {
        /// Where.
        mailbox: MailboxNumber,
        /// How many.
        pending: u64,
    },
    /// Traffic stood still for longer than it may.
    Stalled {
        /// In which mailbox the longest pause was.
        mailbox: MailboxNumber,
        /// How long it was.
        #[serde(rename = "pause")]
        downtime: Duration,
        /// The bound.
        #[serde(rename = "bound")]
        limit: Duration,
    },
    /// A message was neither accepted nor refused in all the time its sender repeated it.
    #[serde(rename = "unanswered")]
    Incomplete {
        /// Where.
        mailbox: MailboxNumber,
        /// Which.
        message: MessageNumber,
    },
    /// A frame of a live stream was seen that nobody sent, elsewhere than it was sent, or changed.
    #[serde(rename = "live-wrong")]
    InvalidLiveFrame {
        /// Where.
        mailbox: MailboxNumber,
        /// Which, if it is known.
        frame: Option<MessageNumber>,
    },
    /// A key was refused although its registration had been answered.
    #[serde(rename = "key-refused")]
    KeyRejected {
        /// Which device.
        device: u32,
        /// Where.
        node: u16,
    },
    /// The list of invitations has one as often as it should not: what one shard told another was lost, or
    /// came twice or too late.
    #[serde(rename = "told-wrong")]
    InvitationMismatch {
        /// Which.
        invitation: u32,
        /// How often it is there.
        #[serde(rename = "times")]
        count: usize,
    },
    /// What an account gave away did not come back, or came more often: sums between entities do not add up.
    #[serde(rename = "sum-wrong")]
    BalanceMismatch {
        /// What it has.
        #[serde(flatten)]
        balance: Balance,
        /// How much it gave away: at least, and at most.
        spent: (u64, u64),
    },
    /// A node acted as leader long after another had acted in a newer term.
    #[serde(rename = "two-owners")]
    StaleLeader {
        /// Of which group.
        group: u32,
        /// Who acted in the older term.
        node: u16,
        /// The older term.
        term: u64,
        /// The newer one.
        #[serde(rename = "newer")]
        newer_term: u64,
    },
    /// Status said `healthy` although the loss of one node would have stopped a group.
    FalselyHealthy {
        /// The node that reported the status.
        node: u16,
        /// When the status was requested.
        #[serde(rename = "asked")]
        requested_at: Duration,
        /// The node whose loss would have stopped the group.
        critical: u16,
    },
    /// Two replicas of one group hold different things.
    #[serde(rename = "replicas-differ")]
    ReplicasDiverged {
        /// Of which group.
        group: u32,
        /// On which nodes.
        nodes: [u16; 2],
    },
    /// Blobs that a replica holds are not whole on its node's disk.
    #[serde(rename = "blobs-lacking")]
    BlobsMissing {
        /// Of which group.
        group: u32,
        /// On which node.
        node: u16,
        /// How many.
        #[serde(rename = "lacking")]
        missing_blobs: u64,
    },
    /// A node logged an error that the profile does not expect.
    #[serde(rename = "logged")]
    UnexpectedError {
        /// The node.
        node: u16,
        /// The line.
        line: String,
    },
    /// A node uses more than it should after everything has settled.
    #[serde(rename = "not-back-to-baseline")]
    ResourceLeak {
        /// The node.
        node: u16,
        /// Of what.
        resource: &'static str,
        /// The most it should be.
        #[serde(rename = "bound")]
        limit: u64,
        /// What it is.
        #[serde(rename = "used")]
        usage: u64,
    },
    /// A fault's remedy did not bring the nodes back.
    #[serde(rename = "not-back")]
    RecoveryFailed {
        /// The remedy.
        fault: String,
        /// What was seen.
        #[serde(rename = "why")]
        reason: String,
    },
}

/// Why a check cannot say that all is well.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "doubt", rename_all = "kebab-case")]
#[non_exhaustive]
pub enum CoverageGap {
    /// There was nothing to look at.
    #[serde(rename = "saw-nothing")]
    NoObservations,
    /// A fault that the profile demands was not installed as often as it demands.
    NotInstalled {
        /// Its kind.
        fault: String,
        /// How often it is demanded.
        #[serde(rename = "wanted")]
        required: u32,
        /// How often it was installed.
        installed: u32,
        /// Why not, the first time that it was not.
        #[serde(rename = "why")]
        reason: Option<String>,
    },
    /// No fault hit a node in that role.
    #[serde(rename = "never-hit")]
    RoleNotTargeted {
        /// The role.
        role: &'static str,
    },
}

/// What a check, or all of them, say.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Validity {
    /// Everything that was promised was kept.
    Valid,
    /// Nothing broken was seen, and not enough was seen to say that nothing is. It never passes.
    Unknown,
    /// A promise was broken.
    Invalid,
}

impl Validity {
    /// The exit status of a program that judged so.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Valid => 0,
            Self::Invalid => 1,
            Self::Unknown => 2,
        }
    }
}

impl fmt::Display for Validity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Valid => "valid",
            Self::Unknown => "unknown",
            Self::Invalid => "invalid",
        })
    }
}

/// The outcome of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CheckResult {
    /// Its name.
    pub name: &'static str,
    /// How many things it looked at; zero is no pass.
    #[serde(rename = "counted")]
    pub checked_count: u64,
    /// How many are broken.
    #[serde(rename = "broken")]
    pub anomaly_count: u64,
    /// Seen more than once, within what is promised.
    #[serde(rename = "repeated")]
    pub repeat_count: u64,
    /// The first of the broken ones.
    #[serde(rename = "findings")]
    pub anomalies: Vec<Anomaly>,
    /// Why it cannot say that all is well, though it found nothing broken.
    #[serde(rename = "doubts")]
    pub coverage_gaps: Vec<CoverageGap>,
}

impl CheckResult {
    /// A check that has looked at nothing yet.
    pub(crate) fn new(name: &'static str) -> Self {
        Self {
            name,
            checked_count: 0,
            anomaly_count: 0,
            repeat_count: 0,
            anomalies: Vec::new(),
            coverage_gaps: Vec::new(),
        }
    }

    /// Adds a broken promise.
    pub(crate) fn add_anomaly(&mut self, anomaly: Anomaly) {
        self.anomaly_count += 1;
        if self.anomalies.len() < MAX_RECORDED_ANOMALIES {
            self.anomalies.push(anomaly);
        }
    }

    /// Adds a reason not to be sure.
    pub(crate) fn add_coverage_gap(&mut self, gap: CoverageGap) {
        self.coverage_gaps.push(gap);
    }

    /// What it says.
    pub fn validity(&self) -> Validity {
        match (self.anomaly_count, self.checked_count) {
            (1.., _) => Validity::Invalid,
            (0, 1..) if self.coverage_gaps.is_empty() => Validity::Valid,
            _ => Validity::Unknown,
        }
    }

    /// Whether it looked at enough and found nothing broken.
    pub fn passed(&self) -> bool {
        self.validity() == Validity::Valid
    }
}

/// The outcome of all checks of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Verdict {
    /// Each check.
    pub checks: Vec<CheckResult>,
    /// How long traffic stood still after each fault.
    #[serde(rename = "pauses")]
    pub downtimes: Vec<Downtime>,
}

impl Verdict {
    /// What all checks say together: the worst of them, and nothing without any.
    pub fn validity(&self) -> Validity {
        self.checks.iter().map(CheckResult::validity).max().unwrap_or(Validity::Unknown)
    }

    /// Whether every check passed.
    pub fn passed(&self) -> bool {
        self.validity() == Validity::Valid
    }

    /// Whether a promise was broken that a machine which is merely slow does not break.
    pub fn has_safety_violation(&self) -> bool {
        let mut failed = self.checks.iter().filter(|check| check.anomaly_count > 0);
        failed.any(|check| !["liveness", "answered", "logs", "resources"].contains(&check.name))
    }

    /// All findings that were kept.
    pub fn anomalies(&self) -> impl Iterator<Item = &Anomaly> {
        self.checks.iter().flat_map(|check| &check.anomalies)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for check in &self.checks {
            let label = match check.validity() {
                Validity::Valid => "ok",
                Validity::Unknown => "UNKNOWN",
                Validity::Invalid => "BROKEN",
            };
            writeln!(
                f,
                "{:<12} {label}: {} looked at, {} broken, {} repeated",
                check.name, check.checked_count, check.anomaly_count, check.repeat_count
            )?;
            for anomaly in &check.anomalies {
                writeln!(f, "  {anomaly:?}")?;
            }
            for gap in &check.coverage_gaps {
                writeln!(f, "  {gap:?}")?;
            }
        }
        for downtime in &self.downtimes {
            writeln!(f, "{downtime}")?;
        }
        Ok(())
    }
}
