//! The admin interface: cluster status and operator commands.

mod alarm;
mod command;
mod confirmation;
mod dead_letters;
mod desired;
mod error;
mod progress;
mod salvage;
mod scope;
mod status;
mod traffic;
mod zones;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

pub use alarm::{Alarm, AlarmKind, Alarms};
pub use command::{AdminCommand, AdminOutcome, ClockAction, DrainUntil};
pub use confirmation::{PlanError, check_plan, plan_id};
pub use dead_letters::*;
pub use desired::*;
pub use error::AdminError;
pub use progress::RebalanceProgress;
pub use salvage::{DivergedPart, SalvageAction, SalvageReport};
pub use scope::{MAX_GENERATION_STEP, MAX_RANGES, NodeRange, Scope, ScopeError, check_ranges};
pub use status::*;
pub use traffic::{Backlog, Traffic};
pub use zones::{LinkState, Survival, ZoneLink, ZoneStatus};

/// A node id, assigned by the operator.
pub type NodeNumber = u16;

/// Administrative operations on the cluster.
///
/// Any node can serve them for the whole cluster. Every call takes a deadline that also applies to
/// all nested requests.
pub trait ClusterAdmin: Send + Sync + 'static {
    /// Returns the status of nodes, Raft groups and replica moves. Works without a quorum: nodes
    /// that do not respond are reported as unreachable.
    fn status(&self, deadline: Instant) -> BoxFuture<'_, Result<ClusterStatus, AdminError>>;

    /// Executes a command and waits until the metadata group has committed it.
    ///
    /// Safe to retry, but a repeated invite or replace command creates a new token.
    fn execute(
        &self,
        command: AdminCommand,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<AdminOutcome, AdminError>>;

    /// Waits until this node admits another node without a join token. Each admission is returned
    /// once, so only the audit log may call this method.
    fn next_admission(&self) -> BoxFuture<'_, NodeAdmission>;

    /// Stores a desired state, which the cluster then converges on, and returns what it changes.
    /// With `dry_run`, only validates the state and returns the changes. Safe to retry.
    fn apply(
        &self,
        desired: DesiredState,
        dry_run: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApplyReport, AdminError>>;

    /// Starts to spread replicas and Raft leaders evenly over the nodes now. Without this call, the
    /// cluster does the same work gradually.
    ///
    /// Rebalancing stops when it is complete or when the metadata group's leader changes. Safe to
    /// retry.
    fn rebalance(&self, deadline: Instant) -> BoxFuture<'_, Result<(), AdminError>>;

    /// Corrects the date of shards after a jump of the wall clock, using the time of the nodes'
    /// wall clocks. `action` selects whether shards that are behind or ahead are corrected.
    ///
    /// Returns the number of shards that changed.
    fn adjust_clock(
        &self,
        action: ClockAction,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, AdminError>>;

    /// Lists problems that need an operator, such as dead letters. Works without a quorum, like
    /// [`ClusterAdmin::status`].
    fn pending_issues(&self, deadline: Instant)
    -> BoxFuture<'_, Result<PendingIssues, AdminError>>;

    /// Retries or drops one dead letter, or all of them if `id` is `None`.
    ///
    /// Returns the number of affected messages after the change is committed. Safe to retry.
    fn resolve_dead_letters(
        &self,
        id: Option<DeadLetterId>,
        action: DeadLetterAction,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, AdminError>>;

    /// Accepts that some blobs (files or large messages) are permanently lost, because no replica
    /// has a copy. This clears the alarm about those blobs.
    ///
    /// Fails with [`AdminError::Plan`] unless `confirm_plan` is the id of exactly this loss, or no
    /// blob is lost. Returns the number of blobs. Recipients are still notified that the content is
    /// lost.
    fn accept_blob_loss(
        &self,
        confirm_plan: Option<String>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, AdminError>>;

    /// Processes the replica copies that `node` has saved. A node saves such a copy when a
    /// replica's data differs from the leader's data. `action` selects whether to recover the
    /// messages in the copies or to delete the copies. A deletion that would lose messages fails
    /// with [`AdminError::Plan`], unless `confirm_plan` is the id of exactly this loss.
    ///
    /// The call is safe to repeat. If a recovery times out, the next call continues the recovery.
    fn salvage(
        &self,
        node: NodeNumber,
        action: SalvageAction,
        confirm_plan: Option<String>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<SalvageReport, AdminError>>;

    /// Starts a backup snapshot on the leader of every Raft group, beginning with the metadata
    /// group.
    ///
    /// The snapshots are consistent with each other, and contain everything that was accepted
    /// before the call. To keep them consistent, the cluster pauses the internal messages between
    /// entities on different shards. The pause usually lasts tens of milliseconds, and at most some
    /// seconds. Messages between devices are not paused.
    fn start_backup(
        &self,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<PendingSnapshot>, AdminError>>;

    /// Waits until the leader has finished writing a backup snapshot. The duration depends on the
    /// speed of the leader's disk.
    fn wait_for_snapshot(
        &self,
        pending: PendingSnapshot,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<BackupSnapshot, AdminError>>;

    /// Reads a chunk of a backup snapshot, starting at `offset`. The result is empty at the end of
    /// the snapshot. A snapshot is kept as long as it is being read.
    fn read_snapshot_chunk(
        &self,
        snapshot: BackupSnapshot,
        offset: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, AdminError>>;

    /// Reads a chunk of a blob (a file or a large message) in its stored, encrypted form.
    ///
    /// The encryption key is in a row of the same Raft group. The result is empty if no row
    /// references the blob any more.
    fn read_blob_chunk(
        &self,
        chunk: BlobChunkRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, AdminError>>;

    /// Reads a part of the saved copies of diverged replicas on `node`, in an internal encoding.
    fn read_diverged(
        &self,
        node: NodeNumber,
        part: DivergedPart,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, AdminError>>;
}

/// The admission of a node without a join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAdmission {
    /// The id of the admitted node.
    pub node: NodeNumber,
    /// The address at which peers reach the admitted process.
    pub address: String,
    /// The member's previous address, if the process replaced the disk of a member.
    pub replaced_address: Option<String>,
    /// `false` if it is unknown whether the admission was committed.
    pub is_confirmed: bool,
}
