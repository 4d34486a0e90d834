//! Bootstraps a new cluster, or joins or rejoins an existing one.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use heliograph_storage::GroupId;
use heliograph_transport::{Lane, NodeId};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::metadata_client::{Join, JoinDecision, MetadataClient, ProposeResult, RPC_TIMEOUT};
use super::{announcer::ANNOUNCEMENT_WAIT, restore_start};
use crate::{
    config::{Config, InitialMember},
    metadata::{
        MetadataCommand, MetadataOutcome,
        group_ids::METADATA_GROUP,
        group_placement::Placement,
        leader_zones::leader_rank,
        member::ClusterMember,
        settings::ClusterSettings,
        topology::{Extensions, Topology},
    },
    placement,
    process::{JoinRejection, NodeFailure, Process, pending_restore::PendingRestore},
    replication::{
        membership::Membership,
        raft::{EntryResponse, RaftGroup, RaftRole, raft_id},
        replicas::{ReplicaRequest, Replicas},
    },
    rpc::{Call, Encoded, Request, join::WaitReason},
};

/// Number of startup rounds between two join requests, while this node waits for its metadata
/// replica to catch up. Together, these rounds take slightly longer than a typical leader election.
const REJOIN_AFTER_ROUNDS: u32 = 30;
/// Timeout for one join attempt.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between bootstrap attempts, before jitter.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Requests a peer's bootstrap state. Sent by a node with an empty disk.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Probe;

/// The bootstrap state of a probed node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProbeResult {
    /// The node has never been part of a cluster.
    Empty,
    /// The cluster is being bootstrapped. The responding node's metadata log is initialized, but
    /// the node does not know the cluster's topology yet.
    Forming,
    /// The cluster already exists.
    Formed,
}

impl Request for Probe {
    const NAME: &str = "Probe";
    type Handler = Bootstrap;
    type Response = ProbeResult;

    async fn handle(self, bootstrap: &Bootstrap, _: Call) -> Option<ProbeResult> {
        let has_topology = bootstrap.membership.topology().is_some();
        let is_pristine = bootstrap
            .replicas
            .group(METADATA_GROUP)
            .is_none_or(|metadata| metadata.log.is_uninitialized());
        // A node that crashed before a checkpoint saved the topology needs a quorum to learn it
        // again. Its shard logs prove that the cluster exists, so empty nodes must not vote.
        let has_shards = bootstrap.replicas.has_shard_logs();
        if has_topology || has_shards {
            return Some(ProbeResult::Formed);
        }
        Some(if is_pristine { ProbeResult::Empty } else { ProbeResult::Forming })
    }
}

component! {
    /// Creates a new cluster or joins an existing one. Also requests a re-seed (a new copy from the
    /// leader) for corrupt local replicas.
    pub(crate) struct Bootstrap {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        metadata: Arc<MetadataClient>,
    }
}

impl Bootstrap {
    /// Retries until this node is an admitted member of a bootstrapped cluster.
    ///
    /// # Errors
    /// Returns a [`NodeFailure`] if the cluster permanently rejects the node, for example after a
    /// disk loss or for a wrong token.
    pub(crate) async fn run(&self) -> Result<(), NodeFailure> {
        let mut rng = SmallRng::seed_from_u64(self.process.env.random_u64());
        let mut topology = self.membership.topology.subscribe();
        let mut rounds = 0_u32;
        self.start_restored_cluster().await?;
        loop {
            match (self.membership.topology(), self.replicas.group(METADATA_GROUP)) {
                (Some(current), metadata) => match current.member(self.membership.local_id()) {
                    Some(member) if member.admitted => {
                        if metadata.is_some_and(|metadata| metadata.is_up_to_date()) {
                            self.membership.clear_discovered_peers();
                            self.update_address(&member.address);
                            return Ok(());
                        }
                        // The local metadata replica is not catching up. The cluster may have
                        // replaced it with a newer generation (incarnation). Send a join request,
                        // because the response says which generation this node must run.
                        if rounds % REJOIN_AFTER_ROUNDS == REJOIN_AFTER_ROUNDS - 1 {
                            self.join().await?;
                        }
                    }
                    // The local metadata does not list this node as admitted yet, so send a join
                    // request.
                    Some(_) => self.join().await?,
                    None => {}
                },
                // The restored metadata replica is being opened.
                (None, _) if self.membership.pending_restore().is_some() => {}
                (None, Some(metadata)) if !metadata.log.is_uninitialized() => {
                    self.bootstrap_if_leader(&metadata).await;
                }
                (None, metadata) => self.bootstrap_or_join(metadata.as_deref()).await?,
            }
            rounds += 1;
            if rounds.is_multiple_of(50) && self.membership.wait_reason().is_none() {
                match self.membership.is_initial_member() {
                    true => {
                        tracing::info!(
                            "waiting for the other initial members to start; a new cluster \
                             needs all of them, and an existing cluster needs a quorum"
                        )
                    }
                    false => tracing::info!(
                        "waiting to join, no member has accepted this node; check that it was \
                     invited with this node id"
                    ),
                }
            }
            let delay = RETRY_INTERVAL.mul_f64(rng.random_range(0.5..1.5));
            tokio::select! {
                biased; // Check for a topology change first, so that the next iteration sees it.
                changed = topology.changed() => if changed.is_err() { return Ok(()) },
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    /// Starts to change this node's address if the configured address differs from `stored`. A wrong
    /// address does not cut this node off, because this node also dials its peers.
    fn update_address(&self, stored: &str) {
        let Some(address) = self.process.config.address.clone().filter(|it| it != stored) else {
            return;
        };
        let command = MetadataCommand::SetAddress { node: self.membership.local_id(), address };
        let metadata = Arc::clone(&self.metadata);
        self.process.tasks.spawn("address-update", async move {
            let propose = || metadata.propose(&command, Instant::now() + JOIN_TIMEOUT);
            while !matches!(propose().await, ProposeResult::Applied(_)) {
                tokio::time::sleep(JOIN_TIMEOUT).await;
            }
            tracing::info!("stored this node's new address");
        });
    }

    /// Starts a cluster from this node's restored data as soon as that is safe. Does nothing if the
    /// node has no such data.
    async fn start_restored_cluster(&self) -> Result<(), NodeFailure> {
        let Some(restore) = self.membership.pending_restore() else { return Ok(()) };
        restore_start::wait_for_turn(&self.process, &self.membership, restore).await;
        // Delete the marker first, because a node with the marker obeys an order to erase its data.
        let deleted = PendingRestore::delete(self.replicas.stores.log.as_ref()).await;
        deleted.map_err(|error| NodeFailure::DiskUnusable { reason: error.to_string().into() })?;
        tracing::info!("starting the cluster from the restored data");
        // Any cluster that has refused this node no longer exists.
        self.membership.set_wait_reason(None);
        self.replicas.request(ReplicaRequest::StartMetadata(0));
        Ok(())
    }

    /// Decides whether a node with an empty disk bootstraps a new cluster or joins an existing one,
    /// by querying all initial members.
    ///
    /// If any member reports an existing cluster, this node joins it. If all members have empty
    /// disks, the member with the lowest id bootstraps the cluster. Empty disks may also be volumes
    /// that are not mounted, so that member and a majority need [`Config::may_bootstrap`].
    ///
    /// The local metadata replica starts only after these queries. Otherwise a member that lost its
    /// disk would reuse its old Raft id, and could vote twice in one term.
    async fn bootstrap_or_join(&self, metadata: Option<&RaftGroup>) -> Result<(), NodeFailure> {
        let members = self.membership.initial_members();
        if !self.membership.is_initial_member() || self.membership.announced_by().is_some() {
            return self.join().await;
        }
        // The only configured member has no other node to ask, but its cluster may have grown.
        if self.process.config.members.len() == 1
            && self.process.started_at.elapsed() < ANNOUNCEMENT_WAIT
        {
            return Ok(());
        }
        let (mut all_empty, mut all_unformed) = (true, true);
        for member in &members {
            if member.id == self.membership.local_id() {
                continue;
            }
            let (network, deadline) = (&*self.membership.network, Instant::now() + RPC_TIMEOUT);
            match Encoded::new(&Probe).send(network, member.id, Lane::Urgent, deadline).await {
                // The cluster already exists, so join it. The join fails if the cluster admitted
                // this node earlier with a different data directory. With the same data directory
                // it succeeds, because the node has lost only its metadata replica.
                Ok(ProbeResult::Formed) => return self.join().await,
                Ok(ProbeResult::Empty) => {}
                Ok(ProbeResult::Forming) => all_empty = false,
                Err(_) => (all_empty, all_unformed) = (false, false),
            }
        }
        if !self.process.config.may_bootstrap {
            return Ok(());
        }
        let Some(metadata) = metadata else {
            if all_unformed {
                self.replicas.request(ReplicaRequest::StartMetadata(0));
            }
            return Ok(());
        };
        let lowest = members.iter().map(|member| member.id).min();
        // Check again that the metadata log is empty, because entries may have arrived while the
        // other members were queried.
        if !all_empty
            || lowest != Some(self.membership.local_id())
            || !metadata.log.is_uninitialized()
            || self.membership.announced_by().is_some()
        {
            return Ok(());
        }
        tracing::info!("all initial members are empty, bootstrapping the cluster");
        let voters = members.iter().map(|member| raft_id(member.id, 0));
        initialize(metadata, voters.collect()).await;
        Ok(())
    }

    async fn bootstrap_if_leader(&self, metadata: &RaftGroup) {
        if metadata.current_leadership().role != RaftRole::Leader {
            return;
        }
        // After a restart, a node with seeds knows the members only when `cluster init` is repeated.
        let members = self.membership.initial_members();
        let voters: BTreeSet<_> = metadata.raft.voter_ids().collect();
        if voters != members.iter().map(|member| raft_id(member.id, 0)).collect() {
            return;
        }
        let Some(features) = self.common_features(&members) else { return };
        let topology = self.initial_topology(&members, features);
        let command = MetadataCommand::Bootstrap(Box::new(topology));
        match metadata.propose(command.encode()).await {
            Ok(EntryResponse::Meta(MetadataOutcome::Done)) => {
                tracing::info!("cluster bootstrapped")
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "failed to bootstrap the cluster, retrying"),
        }
    }

    /// Returns the features that all initial members support, or `None` while a member is not
    /// connected.
    ///
    /// They are part of the first topology, so that no node serves clients without them.
    fn common_features(&self, members: &[InitialMember]) -> Option<u64> {
        let config = &self.process.config;
        let mut peers = members.iter().filter(|member| member.id != self.membership.local_id());
        peers.try_fold(config.features, |common, peer| {
            Some(common & self.membership.network.peer_info(peer.id)?.capabilities.features)
        })
    }

    fn initial_topology(&self, members: &[InitialMember], features: u64) -> Topology {
        let config = &self.process.config;
        let zoned = members.iter().map(|member| (member.id, member.zone.clone()));
        let mut zoned: Vec<(NodeId, String)> = zoned.collect();
        zoned.sort_unstable();
        let mut settings = ClusterSettings { replicas: config.replicas, ..config.settings.clone() };
        let mut leader_zones = Vec::new();
        if let Some(initial) = self.membership.initial_cluster() {
            settings.replicas = initial.replicas;
            settings.set(&initial.settings);
            leader_zones = initial.leader_zones;
        }
        settings.store_defaults();
        self.process.env.entropy.fill(&mut settings.routing_key);
        self.process.env.entropy.fill(&mut settings.digest_key);
        settings.secrets = heliograph_cluster_api::Secrets::generate(&*self.process.env.entropy);
        let members = members.iter().map(|member| {
            ClusterMember::initial(member.id, member.address.clone(), member.zone.clone())
        });
        let shards =
            placement::initial_placement(&zoned, config.shards, settings.replicas, &leader_zones);
        zoned.sort_by_key(|(_, zone)| leader_rank(&leader_zones, zone));
        let nodes: Vec<NodeId> = zoned.iter().map(|(id, _)| *id).collect();
        let mut extensions = Extensions::default();
        extensions.desired.leader_zones = (!leader_zones.is_empty()).then_some(leader_zones);
        Topology {
            version: 1,
            members: members.collect(),
            metadata: Placement::initial(&nodes),
            shards: shards.iter().map(|nodes| Placement::initial(nodes)).collect(),
            settings,
            features,
            extensions,
        }
    }

    /// Sends a join request to the metadata leader, and then starts the local metadata replica. The
    /// leader's response contains the incarnation (generation number) that the replica must use.
    async fn join(&self) -> Result<(), NodeFailure> {
        let config = &self.process.config;
        let has_seeds = !config.seeds.is_empty();
        // A token admits a new disk. A disk with data would delete its replicas when it is admitted,
        // although their groups may still need them.
        let has_data = self.replicas.has_shard_entries();
        let token = config.join_token.clone().filter(|_| !has_data);
        let request = Join { storage_id: self.process.storage_id, token };
        let result = self.metadata.call_leader(request, Instant::now() + JOIN_TIMEOUT).await;
        // Without a decision, the caller tries again.
        let ProposeResult::Applied(decision) = result else { return Ok(()) };
        match decision {
            JoinDecision::Joined { metadata_incarnation } => {
                self.replicas.request(ReplicaRequest::StartMetadata(metadata_incarnation));
                Ok(())
            }
            JoinDecision::Rejected(MetadataOutcome::TokenMissing) if has_data => {
                Err(NodeFailure::JoinRejected(JoinRejection::DiskReplaced))
            }
            JoinDecision::Rejected(outcome) => match join_failure(config, &outcome) {
                // With seeds, the node waits until the cluster replaces it or wants it.
                Some(NodeFailure::DiskLost) if has_seeds && config.replace_lost_disks => {
                    self.membership.set_wait_reason(Some(WaitReason::DiskLost));
                    Ok(())
                }
                Some(NodeFailure::JoinRejected(JoinRejection::NotInvited)) if has_seeds => Ok(()),
                Some(failure) => Err(failure),
                None => Ok(()),
            },
        }
    }

    /// Requests a re-seed until the corrupt replica is replaced. A re-seed needs the approval of
    /// the metadata group.
    pub(crate) async fn request_reseed(&self, group: GroupId, incarnation: u32) {
        /// Delay between re-seed requests.
        const RETRY_INTERVAL: Duration = Duration::from_secs(1);
        /// Timeout for one re-seed request.
        const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
        let node = self.membership.local_id();
        let mut has_warned = false;
        while !self.process.stopping.is_cancelled()
            && self.replicas.corrupt.lock().get(&group) == Some(&incarnation)
        {
            let command = MetadataCommand::Reseed { node, group, incarnation };
            match self.metadata.propose(&command, Instant::now() + PROPOSE_TIMEOUT).await {
                ProposeResult::Applied(MetadataOutcome::Done) if group == METADATA_GROUP => {
                    // The response names the incarnation of the new metadata replica.
                    self.join().await.unwrap_or_else(|failure| self.process.fail(failure));
                }
                ProposeResult::Applied(MetadataOutcome::WouldLoseMajority(_)) => tracing::error!(
                    group = group.0,
                    "cannot re-seed corrupt replica, too few healthy replicas remain in its \
                     Raft group; repair the other replicas first"
                ),
                ProposeResult::NotApplied if !std::mem::replace(&mut has_warned, true) => {
                    tracing::warn!(
                        group = group.0,
                        "cannot re-seed corrupt replica until the metadata group has a leader; \
                     start the missing nodes"
                    )
                }
                _ => {}
            }
            tokio::select! {
                biased; // Stop retrying during shutdown.
                () = self.process.stopping.cancelled() => return,
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
            }
        }
    }
}

/// Sets the initial Raft membership of an uninitialized group.
pub(crate) async fn initialize(group: &RaftGroup, voters: BTreeSet<u64>) {
    if let Err(error) = group.raft.initialize(voters).await {
        // The group was initialized in the meantime, which is harmless.
        tracing::debug!(group = group.id.0, %error, "Raft group is already initialized");
    }
}

fn join_failure(config: &Config, outcome: &MetadataOutcome) -> Option<NodeFailure> {
    Some(NodeFailure::JoinRejected(match outcome {
        MetadataOutcome::StorageIdMismatch if config.join_token.is_some() => {
            JoinRejection::TokenUsed
        }
        MetadataOutcome::StorageIdMismatch => return Some(NodeFailure::DiskLost),
        MetadataOutcome::UnknownNode(_) => JoinRejection::NotInvited,
        MetadataOutcome::TokenMissing => JoinRejection::TokenMissing,
        MetadataOutcome::TokenMismatch => JoinRejection::TokenMismatch,
        _ => return None,
    }))
}
