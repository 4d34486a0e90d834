//! Opens the stored state of a local replica and starts its Raft instance.

use std::{collections::BTreeSet, io, sync::Arc};

use heliograph_storage::{GroupId, GroupState, MemoryRows};
use heliograph_transport::{BoxFuture, NodeId};
use openraft::{EntryPayload, RaftLogReader as _};

use crate::{
    control::splits::StateOpener,
    messaging::leader::Leader,
    metadata::{
        Enrollment, MetadataCommand, MetadataStateMachine,
        group_ids::{METADATA_GROUP, group_of},
        topology::Topology,
    },
    model::ShardId,
    process::{NodeFailure, Process},
    recovery::integrity::IntegrityChecker,
    replication::{
        membership::Membership,
        raft::{
            GroupKind, GroupLog, GroupNetworkFactory, Payload, RaftGroup, ReplicaIntegrity,
            ReplicaState, RevertedReplicas, SnapshotTransfers, WriteStall, node_of, raft_id,
        },
        replicas::Replicas,
    },
    runtime::spawn_blocking,
};

/// The reason why a local replica could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OpenError {
    /// The replica's data on disk is corrupt.
    #[error("the replica is corrupt: {0}")]
    Corrupt(Arc<str>),
    /// The error is fatal for the whole node.
    #[error(transparent)]
    Fatal(#[from] NodeFailure),
}

component! {
    /// Opens replicas and connects them to the state that all Raft groups share.
    pub(crate) struct ReplicaOpener {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        checker: Arc<IntegrityChecker>,
        reverted: Arc<RevertedReplicas>,
        leader: Arc<Leader>,
    } state {
        raft_config: Arc<openraft::Config> = process.config.raft_config(),
        /// Limits the number of snapshots that are sent to peers concurrently.
        snapshot_transfers: Arc<SnapshotTransfers> = SnapshotTransfers::new(
            &membership.catch_up,
            &process.config.raft.max_concurrent_snapshots,
        ),
        /// Throttles the application of entries when checkpoints fall behind.
        write_stall: Arc<WriteStall> =
            Arc::new(WriteStall::new(process.config.checkpoint.max_unflushed_bytes)),
    }
}

impl ReplicaOpener {
    /// Opens the stored state of the metadata group, which may be empty, and starts its Raft
    /// instance.
    pub(crate) async fn start_metadata(
        &self,
        incarnation: u32,
    ) -> Result<Arc<RaftGroup>, OpenError> {
        let kind = GroupKind::Meta(self.membership.topology.clone());
        let open = async {
            let state = self.open_state(METADATA_GROUP, kind, incarnation).await?;
            let (mut log, next) = (state.log().clone(), state.applied().next_index());
            let payloads = log.try_get_log_entries(next..).await?.into_iter().map(|it| it.payload);
            let machine = MetadataStateMachine::load(&state.store().read());
            let logged = replay_topology(machine.map_err(io::Error::other)?, payloads);
            *self.membership.logged_topology.lock() = log.state().last.zip(logged.map(Arc::new));
            io::Result::Ok(state)
        };
        self.start_group(METADATA_GROUP, open.await).await
    }

    /// Starts the Raft instance of a group with the result of opening its state.
    pub(crate) async fn start_group(
        &self,
        id: GroupId,
        state: io::Result<Arc<ReplicaState>>,
    ) -> Result<Arc<RaftGroup>, OpenError> {
        let opened = async { self.start_raft(id, state?).await }.await;
        let group = opened.map_err(|error| self.classify_open_error(&error))?;
        let previous = self.replicas.groups.write().insert(id, Arc::clone(&group));
        assert!(
            previous.is_none(),
            "group {} is already running, and two replicas must not share a log",
            id.0
        );
        Ok(group)
    }

    async fn open_state(
        &self,
        id: GroupId,
        kind: GroupKind,
        incarnation: u32,
    ) -> io::Result<Arc<ReplicaState>> {
        if let Some(corruption) = self.replicas.stores.log.corruption(id) {
            return Err(io::Error::other(corruption));
        }
        let snapshots = Arc::clone(&self.replicas.stores.snapshots);
        let log = GroupLog::new(Arc::clone(&self.replicas.stores.log), id, incarnation);
        let log = log.with_tracer(self.process.config.tracer.as_ref());
        let rows = Arc::clone(&self.replicas.stores.state);
        // Open the group's state on a blocking thread, because that reads rows from disk. It can
        // take a second, or much longer if a snapshot is installed.
        let state =
            spawn_blocking(move || GroupState::open(rows, id)).await.map_err(io::Error::other)?;
        let write_stall = Arc::clone(&self.write_stall);
        let replica_state =
            ReplicaState::open(kind, state, id, snapshots, log, write_stall).await?;
        let replica_state = replica_state.with_disk_space(&self.checker.health.disk.space);
        let integrity = replica_state.integrity();
        if let ReplicaIntegrity::Corrupt(reason) = integrity {
            return Err(io::Error::other(reason));
        }
        let replica_state = Arc::new(replica_state);
        if integrity == ReplicaIntegrity::SnapshotMissing {
            tracing::error!(group = id.0, "snapshot is corrupt or missing, writing a new one");
            // Write a new snapshot before starting Raft, because Raft assumes that a snapshot
            // contains all purged log entries.
            replica_state.write_snapshot().await?;
        }
        Ok(replica_state)
    }

    async fn start_raft(
        &self,
        id: GroupId,
        replica_state: Arc<ReplicaState>,
    ) -> io::Result<Arc<RaftGroup>> {
        let log = replica_state.log().clone();
        let incarnation = log.incarnation();
        let network = GroupNetworkFactory {
            network: Arc::clone(&self.membership.network),
            group: id,
            topology: self.membership.topology.subscribe(),
            log: log.clone(),
            snapshots: Arc::clone(&self.replicas.stores.snapshots),
            snapshot_transfers: Arc::clone(&self.snapshot_transfers),
            log_holds: Arc::default(),
            follower_acks: Arc::default(),
            lease: Arc::default(),
            reverted: Arc::clone(&self.reverted),
            disk_stalled: self.checker.health.disk.stall_flag(),
            gate: self.checker.replica_gate(id, incarnation),
        };
        let raft_id = raft_id(self.membership.local_id(), incarnation);
        let config = Arc::clone(&self.raft_config);
        let tasks = self.process.tasks.clone();
        RaftGroup::start(id, raft_id, config, network, log, replica_state, tasks).await
    }

    /// Classifies an error from opening a replica. If the node's stores still work, only this
    /// replica is corrupt. Otherwise the error is fatal for the node.
    fn classify_open_error(&self, error: &io::Error) -> OpenError {
        let reason: Arc<str> = error.to_string().into();
        match self.replicas.is_storage_healthy() {
            true => OpenError::Corrupt(reason),
            false => NodeFailure::DiskUnusable { reason }.into(),
        }
    }
}

impl StateOpener for ReplicaOpener {
    fn open_shard(
        &self,
        shard: ShardId,
        incarnation: u32,
    ) -> BoxFuture<'_, io::Result<Arc<ReplicaState>>> {
        Box::pin(async move {
            let topology = self.membership.topology();
            let topology = topology.ok_or_else(|| io::Error::other("the metadata is missing"))?;
            let (limits, observer) = (topology.settings.shard_config, self.leader.clone());
            let kind = GroupKind::Shard { shard, limits, observer };
            self.open_state(group_of(shard), kind, incarnation).await
        })
    }
}

/// Returns the topology after applying log entries that may be uncommitted. A new member counts
/// only if a later Raft membership names it, which proves that its admission was committed.
fn replay_topology(
    mut machine: MetadataStateMachine,
    payloads: impl Iterator<Item = Payload>,
) -> Option<Topology> {
    use MetadataCommand::{Enroll, Invite};
    let (mut unproven, mut rows) = (BTreeSet::<NodeId>::new(), MemoryRows::default());
    for payload in payloads {
        if let EntryPayload::Membership(membership) = &payload {
            unproven.retain(|node| membership.nodes().all(|(id, _)| node_of(*id) != *node));
        } else if let EntryPayload::Normal(data) = &payload {
            let command = MetadataCommand::decode(&data.0)?;
            if let Invite { node, .. } | Enroll(Enrollment { node, .. }) = &command {
                unproven.extend(machine.topology()?.member(*node).is_none().then_some(*node));
            }
            machine.apply(&mut rows, command);
        }
    }
    let mut topology = machine.topology()?.clone();
    topology.members.retain(|member| !unproven.contains(&member.id));
    Some(topology)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        metadata::{
            group_placement::Placement, member::ClusterMember, settings::ClusterSettings,
            topology::Extensions,
        },
        replication::raft::{EntryData, forced_membership},
    };

    #[test]
    fn removed_node_is_logged_as_a_member_again_only_if_its_admission_was_committed() {
        let (first, node) = (NodeId(1), NodeId(2));
        let member = |id| ClusterMember::initial(id, format!("old-{id}:1"), String::new());
        let checkpoint = Topology {
            version: 1,
            members: vec![member(first), member(node)],
            metadata: Placement::initial(&[first]),
            shards: vec![Placement::initial(&[first])],
            settings: ClusterSettings::default(),
            features: 0,
            extensions: Extensions::default(),
        };
        let mut rows = MemoryRows::default();
        MetadataStateMachine::overwrite(&mut rows, &checkpoint);
        let addresses_after = |count| {
            let (address, zone) = ("new:1".to_owned(), String::new());
            let commands = [
                MetadataCommand::SetAddress { node, address: "moved:1".into() },
                MetadataCommand::Remove { node },
                MetadataCommand::Invite { node, address, zone, token_hash: None },
            ];
            let commands = commands.map(|it| EntryPayload::Normal(EntryData(it.encode())));
            let [voters, learners] = [first, node].map(|id| BTreeSet::from([raft_id(id, 0)]));
            let membership = EntryPayload::Membership(forced_membership(&voters, &learners));
            let payloads = commands.into_iter().chain([membership]).take(count);
            let topology =
                replay_topology(MetadataStateMachine::load(&rows).unwrap(), payloads).unwrap();
            topology.member(node).map(|member| member.address.clone())
        };
        let addresses = [1, 2, 3, 4].map(addresses_after);
        assert_eq!(addresses, [Some("moved:1".into()), None, None, Some("new:1".to_owned())]);
    }
}
