//! `heliograph cluster init`, which creates a cluster from nodes that have only seed addresses.
//!
//! An empty disk and silent peers do not prove that no cluster exists, so such a node never
//! bootstraps by itself. This command first checks that every seed and every initial node responds
//! and is not part of a cluster. It then gives the initial nodes their member list, and they
//! bootstrap like nodes with configured members.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster_api::admin::{AdminError, AdminOutcome, DesiredState, DesiredStateError};
use heliograph_transport::{GuestCallError, Network, NodeId};
use tokio::time::Instant;

use super::seed_client::{call, resolve_seeds};
use crate::{
    membership::Membership,
    process::Process,
    rpc::join_wire::{Candidate, InitialCluster, JoinRequest, JoinResponse},
};

/// Timeout for each of the three rounds of calls. Together they fit into one admin request.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The results of the calls to nodes.
#[derive(Default)]
struct Survey {
    /// Whether any node is part of a cluster.
    has_cluster: bool,
    /// The nodes that responded, as they described themselves.
    responded: BTreeMap<NodeId, Candidate>,
    /// The addresses of the nodes that have contacted a node that responded.
    mentioned: BTreeMap<NodeId, String>,
    /// The addresses that gave no response.
    failed: Vec<(String, GuestCallError)>,
}

impl Survey {
    async fn ask(&mut self, network: &dyn Network, addresses: Vec<String>, request: &JoinRequest) {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let calls = addresses.iter().map(|address| call(network, address, request, deadline));
        let results = join_all(calls).await;
        for (address, result) in addresses.into_iter().zip(results) {
            match result {
                Ok((node, JoinResponse::NoCluster(candidates))) => {
                    for candidate in candidates {
                        self.mentioned.insert(candidate.id, candidate.address.clone());
                        if candidate.id == node {
                            self.responded.insert(node, candidate);
                        }
                    }
                }
                Ok(_) => self.has_cluster = true,
                Err(error) => self.failed.push((address, error)),
            }
        }
    }

    /// Returns the description of each node in `nodes`, or the reason why no cluster may be created.
    fn initial_members(&self, nodes: &[NodeId]) -> Result<Vec<Candidate>, String> {
        if let Some((address, error)) = self.failed.first() {
            return Err(format!(
                "the node at {address} may be part of a cluster ({error}). Start that node, or \
                 remove it from `cluster.seeds`"
            ));
        }
        if let Some(node) =
            self.responded.values().find(|it| it.has_data && !nodes.contains(&it.id))
        {
            return Err(format!(
                "node {} already has data. Start the rest of its cluster",
                node.id
            ));
        }
        let describe = |node: &NodeId| {
            self.responded.get(node).cloned().ok_or_else(|| {
                format!("node {node} has not contacted any seed. Start that node, or check its log")
            })
        };
        nodes.iter().map(describe).collect()
    }
}

/// Starts to create the cluster that `initial` describes. Returns [`AdminOutcome::Done`] if a cluster
/// exists.
pub(crate) async fn initialize(
    process: &Process,
    membership: &Membership,
    initial: DesiredState,
) -> Result<AdminOutcome, AdminError> {
    let (config, network) = (&process.config, membership.network.as_ref());
    if membership.topology().is_some() {
        return Ok(AdminOutcome::Done);
    }
    if !config.members.is_empty() {
        return Err(AdminError::NotBootstrapped);
    }
    let (nodes, replicas) = validate(process, &initial)?;
    let blocked = |reason: String| AdminError::InitBlocked(reason.into());
    let seeds = resolve_seeds(network, &config.seeds).await;
    if seeds.is_empty() {
        return Err(blocked("no name in `cluster.seeds` has an address. Check DNS".to_owned()));
    }
    let mut survey = Survey::default();
    survey.ask(network, Vec::from_iter(seeds), &JoinRequest::Status).await;
    let others = nodes.iter().filter(|node| !survey.responded.contains_key(node));
    let others = others.filter_map(|node| survey.mentioned.get(node).cloned()).collect();
    survey.ask(network, others, &JoinRequest::Status).await;
    if survey.has_cluster {
        return Ok(AdminOutcome::Done);
    }
    let mut members = survey.initial_members(&nodes).map_err(blocked)?;
    let zones = initial.zones.unwrap_or_default();
    for member in &mut members {
        if let Some(zone) = zones.get(&member.id.0) {
            member.zone.clone_from(zone);
        }
    }
    let addresses = members.iter().map(|member| member.address.clone()).collect();
    let settings = initial.settings.unwrap_or_default();
    let request = JoinRequest::Init(InitialCluster { members, replicas, settings });
    survey.ask(network, addresses, &request).await;
    match survey.failed.first() {
        Some((address, error)) => Err(blocked(format!(
            "the address {address} does not work ({error}). Check `node.address`"
        ))),
        None => Ok(AdminOutcome::Started),
    }
}

/// Returns the initial nodes and the replica count.
fn validate(process: &Process, initial: &DesiredState) -> Result<(Vec<NodeId>, u8), AdminError> {
    initial.validate().map_err(AdminError::DesiredState)?;
    let nodes = initial.nodes.as_ref().ok_or(AdminError::InitWithoutNodes)?;
    let replicas = initial.replicas.unwrap_or(if nodes.len() < 3 { 1 } else { 3 });
    if usize::from(replicas) > nodes.len() {
        let error = DesiredStateError::TooFewNodes { nodes: nodes.len(), replicas };
        return Err(AdminError::DesiredState(error));
    }
    let mut settings = process.config.settings.clone();
    initial.settings.iter().flatten().for_each(|setting| settings.set(setting.clone()));
    settings.validate().map_err(AdminError::Setting)?;
    Ok((nodes.iter().copied().map(NodeId).collect(), replicas))
}
