//! Bootstraps a new cluster, or joins or rejoins an existing one.

use std::{sync::Arc, time::Duration};

use heliograph_transport::NodeId;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use tokio::time::Instant;

use crate::{
    config::Config,
    coordination::metadata_client,
    metadata::{
        MetadataCommand, MetadataOutcome, group_ids::METADATA_GROUP, group_placement::Placement,
        member::Member, settings::ClusterSettings, topology::Topology,
    },
    node::context::Context,
    placement,
    process::failure::{JoinRejection, NodeFailure},
    raft::{EntryResponse, RaftGroup, raft_id},
    replicas::request::NodeMessage,
    rpc::node_wire::{NodeRequest, NodeResponse, ProbeResult},
    shard::handle::Role,
};

/// Number of retry rounds to wait for the metadata replica to catch up before sending a join
/// request. This is slightly longer than a typical leader election.
const REJOIN_AFTER_ROUNDS: u32 = 30;
/// Timeout for one probe or join attempt.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between bootstrap attempts, before jitter.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Retries until this node is an admitted member of a bootstrapped cluster.
///
/// # Errors
/// Returns a [`NodeFailure`] if the cluster permanently rejects the node, for example after a disk
/// loss or for a wrong token.
pub(crate) async fn run(context: &Arc<Context>) -> Result<(), NodeFailure> {
    let mut rng = SmallRng::seed_from_u64(context.env.random_u64());
    let mut topology = context.topology.subscribe();
    let mut rounds = 0_u32;
    loop {
        match (context.topology(), context.group(METADATA_GROUP)) {
            (Some(current), metadata) => match current.member(context.local_id()) {
                Some(member) if member.admitted => {
                    if metadata.is_some_and(|metadata| metadata.is_up_to_date()) {
                        context.clear_discovered_peers();
                        return Ok(());
                    }
                    // No leader contacts the local metadata replica, which may have been replaced.
                    // Join again to learn the current incarnation.
                    if rounds % REJOIN_AFTER_ROUNDS == REJOIN_AFTER_ROUNDS - 1 {
                        join(context).await?;
                    }
                }
                // The node is not admitted yet, or its metadata replica has not received the
                // admission yet.
                Some(_) => join(context).await?,
                None => {}
            },
            (None, Some(metadata)) if !metadata.log.is_uninitialized() => {
                bootstrap_if_leader(context, &metadata).await;
            }
            (None, metadata) => bootstrap_or_join(context, metadata.as_deref()).await?,
        }
        rounds += 1;
        if rounds.is_multiple_of(50) {
            match context.is_initial_member() {
                true => {
                    tracing::info!("waiting for the other initial members, or for a quorum of them")
                }
                false => tracing::info!(
                    "waiting to join, no member has accepted this node; check that it was \
                     invited with this node id"
                ),
            }
        }
        let delay = RETRY_INTERVAL.mul_f64(rng.random_range(0.5..1.5));
        tokio::select! {
            biased; // Prefer topology changes, so that the next round sees them.
            changed = topology.changed() => if changed.is_err() { return Ok(()) },
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// Probes all initial members to decide whether a node with an empty disk bootstraps or joins.
///
/// If any member reports an existing cluster, this node joins it. If all members are empty, the one
/// with the lowest id bootstraps the cluster.
///
/// The metadata replica does not start before the probes complete. Otherwise, a member that lost
/// its disk would act as its former voter and could vote twice in one term.
async fn bootstrap_or_join(
    context: &Arc<Context>,
    metadata: Option<&RaftGroup>,
) -> Result<(), NodeFailure> {
    if !context.is_initial_member() {
        return join(context).await;
    }
    let (mut all_empty, mut all_unformed) = (true, true);
    for member in &context.config.members {
        if member.id == context.local_id() {
            continue;
        }
        let deadline = Instant::now() + JOIN_TIMEOUT;
        match metadata_client::call(context, member.id, &NodeRequest::Probe, deadline).await {
            // Joining fails if the node has a different disk. With the same disk, it has lost only
            // its metadata replica.
            Ok(NodeResponse::Probe(ProbeResult::CallerAdmitted | ProbeResult::Formed)) => {
                return join(context).await;
            }
            Ok(NodeResponse::Probe(ProbeResult::Empty)) => {}
            Ok(NodeResponse::Probe(ProbeResult::Forming)) => all_empty = false,
            _ => (all_empty, all_unformed) = (false, false),
        }
    }
    let Some(metadata) = metadata else {
        if all_unformed {
            start_metadata_replica(context, 0);
        }
        return Ok(());
    };
    let lowest = context.config.members.iter().map(|member| member.id).min();
    // Check the log again, because entries may have arrived during the probes.
    if !all_empty || lowest != Some(context.local_id()) || !metadata.log.is_uninitialized() {
        return Ok(());
    }
    tracing::info!("all initial members are empty, bootstrapping the cluster");
    let voters = context.config.members.iter().map(|member| raft_id(member.id, 0));
    initialize(metadata, voters.collect()).await;
    Ok(())
}

/// Sets the initial Raft membership of an uninitialized group.
pub(crate) async fn initialize(group: &RaftGroup, voters: std::collections::BTreeSet<u64>) {
    if let Err(error) = group.raft.initialize(voters).await {
        // The group was initialized in the meantime, which is harmless.
        tracing::debug!(group = group.id.0, %error, "Raft group is already initialized");
    }
}

async fn bootstrap_if_leader(context: &Arc<Context>, metadata: &RaftGroup) {
    if metadata.current_leadership().role != Role::Leader {
        return;
    }
    let command = MetadataCommand::Bootstrap(Box::new(initial_topology(context)));
    match metadata.propose(command.encode()).await {
        Ok(EntryResponse::Meta(MetadataOutcome::Done)) => tracing::info!("cluster bootstrapped"),
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "failed to bootstrap the cluster, retrying"),
    }
}

fn initial_topology(context: &Context) -> Topology {
    let config = &context.config;
    let zoned = config.members.iter().map(|member| (member.id, member.zone.clone()));
    let mut zoned: Vec<(NodeId, String)> = zoned.collect();
    zoned.sort_unstable();
    let nodes: Vec<NodeId> = zoned.iter().map(|(id, _)| *id).collect();
    let mut settings = ClusterSettings { replicas: config.replicas, ..config.settings.clone() };
    context.env.entropy.fill(&mut settings.routing_key);
    context.env.entropy.fill(&mut settings.secret_key);
    let members = config
        .members
        .iter()
        .map(|member| Member::initial(member.id, member.address.clone(), member.zone.clone()));
    let shards = placement::initial_placement(&zoned, config.shards, config.replicas);
    Topology {
        version: 1,
        members: members.collect(),
        metadata: Placement::initial(&nodes),
        shards: shards.iter().map(|nodes| Placement::initial(nodes)).collect(),
        settings,
        features: 0,
    }
}

/// Sends a join request and starts the metadata replica with the incarnation that the leader
/// returns.
async fn join(context: &Arc<Context>) -> Result<(), NodeFailure> {
    let config = &context.config;
    let request =
        NodeRequest::Join { storage_id: context.storage_id, token: config.join_token.clone() };
    match metadata_client::call_leader(context, request, Instant::now() + JOIN_TIMEOUT).await {
        Ok(NodeResponse::Joined { metadata_incarnation }) => {
            start_metadata_replica(context, metadata_incarnation);
            Ok(())
        }
        // Members admitted by older releases have no storage id on record, so accept the mismatch
        // if a metadata log exists.
        Ok(NodeResponse::Outcome(MetadataOutcome::StorageIdMismatch))
            if has_metadata_log(context) =>
        {
            Ok(())
        }
        Ok(NodeResponse::Outcome(outcome)) => match join_failure(config, &outcome) {
            Some(failure) => Err(failure),
            None => Ok(()),
        },
        _ => Ok(()),
    }
}

fn start_metadata_replica(context: &Context, incarnation: u32) {
    if let Some(actor) = context.node_actor.get() {
        // The send fails only if the node is shutting down.
        let _ = actor.cast(NodeMessage::StartMetadata(incarnation));
    }
}

fn has_metadata_log(context: &Context) -> bool {
    context.group(METADATA_GROUP).is_some_and(|metadata| !metadata.log.is_uninitialized())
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

/// Requests this node's current metadata incarnation from the leader and starts that replica.
pub(crate) async fn rejoin_metadata_group(context: &Arc<Context>) {
    if let Err(failure) = join(context).await {
        context.fail(failure);
    }
}

/// Handles a probe, join or propose request from a peer.
pub(crate) async fn handle_request(
    context: &Arc<Context>,
    from: NodeId,
    request: NodeRequest,
) -> Option<NodeResponse> {
    if request != NodeRequest::Probe {
        return metadata_client::serve(context, from, request).await;
    }
    let topology = context.topology();
    let member = topology.as_ref().map(|topology| topology.member(from));
    let is_pristine =
        context.group(METADATA_GROUP).is_none_or(|metadata| metadata.log.is_uninitialized());
    let probe = match member {
        Some(Some(member)) if member.admitted => ProbeResult::CallerAdmitted,
        Some(_) => ProbeResult::Formed,
        None if is_pristine => ProbeResult::Empty,
        None => ProbeResult::Forming,
    };
    Some(NodeResponse::Probe(probe))
}
