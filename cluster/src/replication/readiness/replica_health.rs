//! The definition of a healthy replica.
//!
//! The readiness check, the cluster status, `drain --wait` and replica moves all use
//! [`ReplicaCondition::problem`]. The readiness check evaluates this node's own state. The other
//! three evaluate the reports of all nodes, and add problems that a node cannot detect itself (see
//! `admin::voter_health`).

use heliograph_cluster_api::admin::{Alarm, AlarmKind};
use heliograph_storage::GroupId;

/// The reason why a replica does not count toward a healthy majority, ordered from most to least
/// serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HealthProblem {
    Unreachable,
    DiskFailed,
    Alarm(AlarmKind),
    SyncPending,
    Corrupt,
    Reseeding,
    NotRunning,
    DisconnectedFromLeader,
    CatchingUp,
    Lagging,
}

impl HealthProblem {
    /// Returns the explanation that operators see.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Unreachable => "the node does not respond",
            Self::DiskFailed => "the disk has failed",
            Self::Alarm(AlarmKind::DiskStalled) => "the disk is stalled",
            Self::Alarm(AlarmKind::DiskRollback) => "the disk was rolled back to an older state",
            Self::Alarm(AlarmKind::BlobsMissing) => "a replica is missing blobs",
            Self::Alarm(AlarmKind::CannotRestart) => "the node could not start again",
            Self::Alarm(_) => "an active alarm affects a replica",
            Self::SyncPending => "a disk sync has not returned yet",
            Self::Corrupt => "a replica is corrupt",
            Self::Reseeding => "a replica is being re-seeded",
            Self::NotRunning => "a replica is not running",
            Self::DisconnectedFromLeader => "a replica has no connection to its leader",
            Self::CatchingUp => "a replica is catching up with its leader",
            Self::Lagging => "a replica lags behind its leader: check the network and the disk",
        }
    }
}

/// The health of a node's disk and the node's active alarms, as observed by the node itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeCondition<'a> {
    pub(crate) disk_failed: bool,
    /// Whether the disk is slow to respond: a disk sync that was started for this health check did
    /// not finish in time.
    pub(crate) sync_pending: bool,
    pub(crate) alarms: &'a [Alarm],
}

impl NodeCondition<'_> {
    /// Returns the problem that affects every replica on the node, if there is one.
    pub(crate) fn problem(&self) -> Option<HealthProblem> {
        let failed = self.disk_failed.then_some(HealthProblem::DiskFailed);
        failed.or(self.alarm(None)).or(self.sync_pending.then_some(HealthProblem::SyncPending))
    }

    fn alarm(&self, group: Option<u32>) -> Option<HealthProblem> {
        let impairs = |alarm: &&Alarm| alarm.group == group && alarm.kind.impairs_replica();
        self.alarms.iter().find(impairs).map(|alarm| HealthProblem::Alarm(alarm.kind))
    }
}

/// A replica's condition, as observed by its node and its leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaCondition<'a> {
    pub(crate) node: NodeCondition<'a>,
    pub(crate) group: GroupId,
    pub(crate) is_corrupt: bool,
    /// Whether the replica has applied the entries that it missed during a restart. `None` if the
    /// replica is not running.
    pub(crate) has_applied_backlog: Option<bool>,
    /// Whether the leader reports that the replica lacks what was committed a few seconds ago.
    pub(crate) is_lagging: bool,
}

impl ReplicaCondition<'_> {
    /// Returns why the replica is unhealthy, or `None` if it is healthy.
    pub(crate) fn problem(&self) -> Option<HealthProblem> {
        let progress = match self.has_applied_backlog {
            None => Some(HealthProblem::NotRunning),
            Some(false) => Some(HealthProblem::CatchingUp),
            Some(true) => self.is_lagging.then_some(HealthProblem::Lagging),
        };
        let alarm = self.node.alarm(Some(self.group.0));
        self.node
            .problem()
            .or(alarm)
            .or(self.is_corrupt.then_some(HealthProblem::Corrupt))
            .or(progress)
    }
}
