//! How a node takes its place: forming a cluster, or finding its own again (design decision 15).

use std::{sync::Arc, time::Duration};

use heliograph_transport::NodeId;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use tokio::time::Instant;

use crate::{
    config::Config,
    membership::metadata_client,
    metadata::{
        MetadataCommand, MetadataOutcome,
        group_ids::METADATA_GROUP,
        group_placement::Placement,
        member::Member,
        topology::{ClusterSettings, Topology},
    },
    node::{
        context::Context,
        failure::{JoinRejection, NodeFailure},
        message::NodeMessage,
    },
    placement,
    raft::{EntryResponse, RaftGroup, raft_id},
    rpc::node_wire::{NodeRequest, NodeResponse, ProbeResult},
    shard::handle::Role,
};

/// After how many rounds without news of meta its leader is asked: a little longer than a new leader
/// usually takes.
const REJOIN_AFTER_ROUNDS: u32 = 30;
/// How long taking a place may take in one round.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two rounds, before jitter.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Works until this node has its place in a formed cluster.
///
/// # Errors
/// When it can never have one.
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
                    // Nobody speaks to this replica of meta: perhaps it is no more.
                    if rounds % REJOIN_AFTER_ROUNDS == REJOIN_AFTER_ROUNDS - 1 {
                        join(context).await?;
                    }
                }
                // Or the registry as it was before this node came: its log is still arriving.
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
                true => tracing::info!(
                    "still waiting for the other first members or for a quorum of them"
                ),
                false => tracing::info!(
                    "still waiting to join: no member of the cluster takes this node; was it invited there, under this id?"
                ),
            }
        }
        let delay = RETRY_INTERVAL.mul_f64(rng.random_range(0.5..1.5));
        tokio::select! {
            biased; // news first, so that a round sees it
            changed = topology.changed() => if changed.is_err() { return Ok(()) },
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// With an empty disk: asks all first members what they hold. Where one knows a formed cluster, this
/// node joins it. The cluster forms only when all are empty, and by the member with the lowest id.
///
/// Before that is known no replica of meta runs here: a first member that has lost its disk would
/// be taken for the voter it was, and vote again on what it has forgotten.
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
            // With another disk it is refused; with this one it lost no more than this group.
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
    // Something may have arrived while the others were asked.
    if !all_empty || lowest != Some(context.local_id()) || !metadata.log.is_uninitialized() {
        return Ok(());
    }
    tracing::info!("all first members are empty: forming the cluster");
    let voters = context.config.members.iter().map(|member| raft_id(member.id, 0));
    initialize(metadata, voters.collect()).await;
    Ok(())
}

/// Gives a pristine group its first membership.
pub(crate) async fn initialize(group: &RaftGroup, voters: std::collections::BTreeSet<u64>) {
    if let Err(error) = group.raft.initialize(voters).await {
        // Another membership was there first: as good.
        tracing::debug!(group = group.id.0, %error, "the group has a membership already");
    }
}

async fn bootstrap_if_leader(context: &Arc<Context>, metadata: &RaftGroup) {
    if metadata.current_leadership().role != Role::Leader {
        return;
    }
    let command = MetadataCommand::Bootstrap(Box::new(initial_topology(context)));
    match metadata.propose(command.encode()).await {
        Ok(EntryResponse::Meta(MetadataOutcome::Done)) => tracing::info!("the cluster is formed"),
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "forming the cluster failed, trying again"),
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

/// Takes this node's place in the registry and finds out which replica of meta it is.
async fn join(context: &Arc<Context>) -> Result<(), NodeFailure> {
    let config = &context.config;
    let request =
        NodeRequest::Join { storage_id: context.storage_id, token: config.join_token.clone() };
    match metadata_client::call_leader(context, request, Instant::now() + JOIN_TIMEOUT).await {
        Ok(NodeResponse::Joined { metadata_incarnation }) => {
            start_metadata_replica(context, metadata_incarnation);
            Ok(())
        }
        // A member of old, of whose disk the registry has no mark.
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
        // The actor is gone only when the node stops.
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

/// Finds out which replica of meta this node is by now, and starts it.
pub(crate) async fn rejoin_metadata_group(context: &Arc<Context>) {
    if let Err(failure) = join(context).await {
        context.fail(failure);
    }
}

/// Answers a peer's question.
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
