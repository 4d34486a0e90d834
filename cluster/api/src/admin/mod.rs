//! What an operator sees of the cluster and asks of it.

mod alarm;
mod command;
mod dead_letters;
mod error;
mod progress;
mod salvage;
mod status;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

pub use alarm::{Alarm, AlarmKind, Alarms};
pub use command::{AdminCommand, AdminOutcome, ClockAction, DrainUntil};
pub use dead_letters::*;
pub use error::AdminError;
pub use progress::RebalanceProgress;
pub use salvage::{SalvageAction, SalvageReport};
pub use status::*;

/// A node, as its operator numbers it.
pub type NodeNumber = u16;

/// The cluster as its operators see it. Any node answers for the whole cluster. Every call has a
/// deadline, passed down and never reset.
pub trait ClusterAdmin: Send + Sync + 'static {
    /// Nodes, groups and moves, as far as nodes answer: those that do not are reported as such, so
    /// that this works without a quorum.
    fn status(&self, deadline: Instant) -> BoxFuture<'_, Result<ClusterStatus, AdminError>>;

    /// Changes the registry; answers once a majority of the meta group has that on disk. Safe to
    /// repeat, except that a repeated invitation or replacement makes another token.
    fn execute(
        &self,
        command: AdminCommand,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<AdminOutcome, AdminError>>;

    /// Has the load evened out now, and not slowly and later: replicas and leaders. Ends by itself;
    /// a change of the leader of meta ends it early. Safe to repeat.
    fn rebalance(&self, deadline: Instant) -> BoxFuture<'_, Result<(), AdminError>>;

    /// Sets the date of every shard that `action` applies to from the nodes' wall clocks. Returns
    /// the number of shards that changed. Safe to repeat.
    fn adjust_clock(
        &self,
        action: ClockAction,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, AdminError>>;

    /// What waits for a person. Works as [`ClusterAdmin::status`] does.
    fn pending_issues(&self, deadline: Instant)
    -> BoxFuture<'_, Result<PendingIssues, AdminError>>;

    /// Decides about a message that was set aside, or about all of them for `None`; answers how many those
    /// were, once that is on disk on a majority. Safe to repeat.
    fn resolve_dead_letters(
        &self,
        id: Option<DeadLetterId>,
        action: DeadLetterAction,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, AdminError>>;

    /// Accepts the loss of blobs of which no replica has a copy, which clears their alarm.
    ///
    /// Handles a bounded batch per shard and returns the number of blobs. Repeat the call until it
    /// returns 0. Recipients are still told that the content is lost.
    fn accept_blob_loss(&self, deadline: Instant) -> BoxFuture<'_, Result<u64, AdminError>>;

    /// Replays or discards the copies that `node` has saved of its diverged replicas.
    ///
    /// The call is safe to repeat. A replay that times out resumes where it stopped.
    fn salvage(
        &self,
        node: NodeNumber,
        action: SalvageAction,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<SalvageReport, AdminError>>;

    /// Has the leaders of all groups begin copies, the registry's first: they hold all that was accepted
    /// before, and are one cut. What entities of different shards tell each other waits meanwhile, mostly
    /// for some ten milliseconds, and for seconds at most; messages to mailboxes do not.
    fn start_backup(
        &self,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<PendingSnapshot>, AdminError>>;

    /// Waits until a copy that was begun is written. Takes as long as its leader's disk takes.
    fn wait_for_snapshot(
        &self,
        pending: PendingSnapshot,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<BackupSnapshot, AdminError>>;

    /// Reads a piece of a copy, from `offset` on; empty at its end. A copy is kept while it is read.
    fn read_snapshot_chunk(
        &self,
        snapshot: BackupSnapshot,
        offset: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, AdminError>>;

    /// Reads a piece of a blob as it is kept: sealed, with a key that is in a row of the group. Empty where
    /// nobody holds the blob any more.
    fn read_blob_chunk(
        &self,
        chunk: BlobChunkRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, AdminError>>;
}
