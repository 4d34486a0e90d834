//! Implements openraft's state machine traits on top of [`ReplicaState`].

use std::{io, sync::Arc};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use heliograph_storage::SnapshotInfo;
use heliograph_tasks::Supervisor;
use openraft::{
    RaftSnapshotBuilder, Snapshot,
    storage::{EntryResponder, RaftStateMachine},
};

use super::{
    applied::AppliedState,
    replica_state::{Proposer, ReplicaState},
    types::{CommittedLeaderId, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig},
};

/// The adapter through which openraft applies entries to a group's state. The supervisor owns the
/// checkpoints that are written in the background.
#[derive(Clone)]
pub(crate) struct GroupStateMachine(pub(crate) Arc<ReplicaState>, pub(crate) Supervisor);

type GroupSnapshot = Snapshot<CommittedLeaderId, Membership, SnapshotInfo>;

impl RaftStateMachine<TypeConfig> for GroupStateMachine {
    type SnapshotData = SnapshotInfo;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.0.applied();
        Ok((applied.log_id, applied.membership))
    }

    async fn apply<Entries>(&mut self, mut entries: Entries) -> io::Result<()>
    where
        Entries: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut is_first = true;
        while let Some(item) = entries.next().await {
            // Let heartbeats and requests run while this replica catches up with a long log.
            if !std::mem::take(&mut is_first) {
                tokio::task::yield_now().await;
            }
            let (entry, responder) = item?;
            self.0.throttle().await;
            let proposer = match responder {
                Some(_) => Proposer::Local,
                None => Proposer::Remote,
            };
            self.0.run_split_hook(&entry).await?;
            let period = self.0.digest_period();
            let response = self.0.prefetch_and_apply(entry, proposer).await?;
            if let Some(responder) = responder {
                responder.send(response);
            }
            if self.0.digest_period() != period {
                self.0.start_checkpoint(&self.1).await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMeta,
        snapshot: SnapshotInfo,
    ) -> io::Result<()> {
        self.0.install_snapshot(snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<GroupSnapshot>> {
        let current = self.0.current_snapshot()?;
        Ok(current.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for GroupStateMachine {
    type SnapshotData = SnapshotInfo;

    async fn build_snapshot(&mut self) -> io::Result<GroupSnapshot> {
        let (meta, snapshot) = match self.0.write_snapshot().await {
            // openraft stops after any error, but ignores a snapshot that covers no entries. The
            // checkpointer triggers the snapshot again when it fits.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                let group = self.0.store().group();
                let empty = SnapshotInfo { group, id: 0, applied: Bytes::new(), bytes: 0 };
                (AppliedState::default().snapshot_meta(), empty)
            }
            result => result?,
        };
        Ok(Snapshot { meta, snapshot })
    }
}
