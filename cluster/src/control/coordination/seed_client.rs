//! Asks the cluster, through the seed addresses, what this node is to do while it is not a working
//! member.
//!
//! The same request serves a new node, a node that lost its disk and a node that was removed. A node
//! that the cluster refuses disconnects from all peers. Its old replicas therefore cannot vote, and
//! it cannot occupy the connections of another process with the same id.
//!
//! A seed address may belong to a removed node. A node that has a topology therefore obeys only the
//! members of that topology, and the leader to which such a member redirects it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, future::join_all, stream};
use heliograph_transport::{GuestCallError, Network, NodeId};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    metadata::{
        group_ids::{METADATA_GROUP, QUARANTINE_GROUPS},
        member::MemberState,
    },
    process::{NodeFailure, Process, storage_id},
    replication::{membership::Membership, replicas::Replicas},
    rpc::{
        call_as_guest,
        join::{Applicant, DiskContent, GetPresence, JoinResponse, WaitReason},
    },
};

/// Average time between two requests of a node without data. Each request costs a TLS handshake.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of intervals for which a member must be out of touch before it asks the seeds. An election
/// or an ordinary restart takes less time.
const MEMBER_POLL_INTERVALS: u32 = 3;
/// Interval between two searches for a disconnected member. An ordinary restart takes less time.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of seeds to try in one round. With random choices, a node finds one of 3 members
/// among 30 addresses within a few rounds.
const MAX_SEEDS_PER_ROUND: usize = 4;
/// Timeout for a join request. The leader may query all members and then commit an entry.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for resolving a name. A resolver normally retries a lost query after 5 s.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(6);
/// Time for which a node with an empty disk gives the cluster to elect new leaders. Until then, a
/// group without a healthy majority raises no alarm about this node.
const SETTLE_DELAY: Duration = Duration::from_secs(10);
/// Number of members that must confirm an order to erase, if this node has no record of its own
/// decommissioning. A member may confirm by redirecting to its leader, so this protects against any
/// single node except the metadata leader.
const ERASE_CONFIRMATIONS: usize = 2;

component! {
    /// The task that contacts the seeds.
    pub(crate) struct SeedClient {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
    } state {
        rng: SmallRng = SmallRng::seed_from_u64(process.env.random_u64()),
        /// The address that gave the last decision. It is asked first, but only by a node without a
        /// topology. A member must not depend on one node, which may be outdated or may lie.
        preferred: Option<String>,
    }
}

impl SeedClient {
    /// Contacts the seeds whenever this node is out of touch with the cluster. Never returns.
    pub(crate) async fn run(self) {
        let (process, membership) = (Arc::clone(&self.process), Arc::clone(&self.membership));
        tokio::join!(self.rejoin(), find_silent_members(&process, &membership));
    }

    async fn rejoin(mut self) {
        let mut out_of_touch = 0_u32;
        loop {
            sleep(POLL_INTERVAL.mul_f64(self.rng.random_range(0.5..1.5))).await;
            if self.is_in_touch() {
                out_of_touch = 0;
                self.membership.set_wait_reason(None);
                self.membership.clear_discovered_peers();
            } else {
                out_of_touch = out_of_touch.wrapping_add(1);
                let is_due = self.membership.topology().is_none()
                    || out_of_touch.is_multiple_of(MEMBER_POLL_INTERVALS);
                if is_due && !self.process.stopping.is_cancelled() {
                    let response = match self.ask_seeds().await {
                        JoinResponse::Erase => {
                            let checked = self.check_erase().await;
                            checked.map_or_else(JoinResponse::Wait, |()| JoinResponse::Erase)
                        }
                        response => response,
                    };
                    self.on_response(response).await;
                }
            }
        }
    }

    /// Returns `true` if this node follows a live metadata leader and is not leaving. The cluster
    /// stops replicating to a removed node, so such a node must ask to learn of its removal.
    fn is_in_touch(&self) -> bool {
        let (membership, local) = (&self.membership, self.membership.local_id());
        let (Some(topology), Some(metadata)) =
            (membership.topology(), self.replicas.group(METADATA_GROUP))
        else {
            return false;
        };
        let is_live = |node| membership.is_live(node);
        let newest = membership.peer_metadata_versions.lock().values().copied().max();
        topology.member(local).is_some_and(|it| it.admitted && it.state != MemberState::Leaving)
            && !membership.is_refused()
            && metadata.has_applied_backlog()
            && metadata.current_leadership().leader.is_some_and(is_live)
            && newest.is_none_or(|newest| newest <= topology.version)
    }

    /// Returns the first decision that a seed gives, or else the most useful other response.
    async fn ask_seeds(&mut self) -> JoinResponse {
        let request = self.applicant();
        let network = Arc::clone(&self.membership.network);
        let mut addresses = resolve_seeds(network.as_ref(), &self.process.config.seeds).await;
        if let Some(topology) = self.membership.topology() {
            addresses.extend(topology.members.iter().map(|member| member.address.clone()));
        }
        addresses.extend(self.membership.announced_by());
        let mut addresses = Vec::from_iter(addresses);
        addresses.shuffle(&mut self.rng);
        addresses.truncate(MAX_SEEDS_PER_ROUND);
        let (mut reason, mut candidates) = (WaitReason::NoSeed, Vec::new());
        let (mut has_only_strangers, mut unconfirmed) = (false, None);
        // A node with a topology asks all addresses at once, so that stopped nodes do not delay the
        // news of its removal. Any other node may be admitted by its request, and asks in turn.
        let concurrency =
            if self.membership.topology().is_some() { MAX_SEEDS_PER_ROUND } else { 1 };
        let addresses = self.preferred.take().into_iter().chain(addresses);
        let (network, request) = (network.as_ref(), &request);
        let calls = Vec::from_iter(
            addresses
                .map(|address| async move { (ask(network, &address, request).await, address) }),
        );
        let mut responses = stream::iter(calls).buffer_unordered(concurrency);
        while let Some((response, address)) = responses.next().await {
            if let Ok((responders, _)) = &response {
                self.membership.add_address_hint(responders[0], &address);
            }
            match response {
                Ok((_, JoinResponse::NoCluster(known))) => candidates.extend(known),
                Ok((_, JoinResponse::Redirect(_) | JoinResponse::Wait(WaitReason::NoLeader))) => {
                    reason = WaitReason::NoLeader;
                }
                Ok((_, decision)) if self.membership.topology().is_none() => {
                    self.preferred = Some(address);
                    return decision;
                }
                Ok((responders, decision)) => {
                    let members = self.other_members();
                    if responders.iter().any(|node| members.contains_key(node)) {
                        if responders.len() > 1 || !matches!(decision, JoinResponse::Peers { .. }) {
                            return decision;
                        }
                        // This may come from a node that was removed too, and does not know it.
                        unconfirmed = Some(decision);
                        continue;
                    }
                    // The cluster may have replaced all other members while this node was down. It
                    // may still need this node's replicas, so connect, but accept no other order.
                    let detector = self.membership.detector.lock();
                    has_only_strangers = !members.keys().any(|node| detector.is_live(*node));
                    if has_only_strangers && matches!(decision, JoinResponse::Peers { .. }) {
                        return decision;
                    }
                }
                Err(GuestCallError::Rejected(error)) if reason == WaitReason::NoSeed => {
                    tracing::debug!(address, %error, "seed rejected the TLS handshake");
                    reason = WaitReason::CertificateRejected;
                }
                Err(_) => {}
            }
        }
        unconfirmed.unwrap_or(match reason {
            _ if has_only_strangers => JoinResponse::Wait(WaitReason::UnknownMembers),
            WaitReason::NoSeed if !candidates.is_empty() => JoinResponse::NoCluster(candidates),
            _ => JoinResponse::Wait(reason),
        })
    }

    /// Returns the addresses of the other members in this node's topology.
    fn other_members(&self) -> BTreeMap<NodeId, String> {
        let topology = self.membership.topology();
        let members = topology.iter().flat_map(|topology| &topology.members);
        let others = members.filter(|member| member.id != self.membership.local_id());
        others.map(|member| (member.id, member.address.clone())).collect()
    }

    /// Checks that this node may obey an order to erase its data.
    ///
    /// Members must confirm the order at the addresses that this node has stored. An id alone proves
    /// too little, because a removed node that has the CA's key can claim any id.
    ///
    /// A node that crashed before it saved a topology knows no members, and no leader replicates to
    /// it any more. Different nodes at its seed addresses must confirm the order instead.
    async fn check_erase(&self) -> Result<(), WaitReason> {
        let (membership, config) = (&self.membership, &self.process.config);
        // Unused restored data knows no members, and the backup still exists.
        if membership.pending_restore().is_some() {
            return Ok(());
        }
        let (network, topology) = (membership.network.as_ref(), membership.topology());
        let witnesses: Vec<(Option<NodeId>, String)> = match topology {
            Some(_) => self.other_members().into_iter().map(|(id, at)| (Some(id), at)).collect(),
            None => {
                let seeds = resolve_seeds(network, &config.seeds).await.into_iter();
                let others = seeds.filter(|seed| Some(seed) != config.address.as_ref());
                others.map(|seed| (None, seed)).collect()
            }
        };
        let request = &self.applicant();
        let confirms = witnesses.iter().map(|(node, address)| async move {
            let (responders, response) = ask(network, address, request).await.ok()?;
            let is_expected = node.is_none_or(|node| node == responders[0]);
            (response == JoinResponse::Erase && is_expected).then_some(responders[0])
        });
        let confirmations =
            BTreeSet::from_iter(join_all(confirms).await.into_iter().flatten()).len();
        let required = match topology.map(|it| it.member(membership.local_id()).map(|it| it.state))
        {
            Some(None | Some(MemberState::Leaving)) => 1,
            _ => witnesses.len().clamp(1, ERASE_CONFIRMATIONS),
        };
        if disk_content(membership, &self.replicas) == DiskContent::Quarantined {
            return Err(WaitReason::QuarantinedData);
        }
        match confirmations >= required && !self.would_bootstrap_when_empty() {
            true => Ok(()),
            false => Err(WaitReason::UnknownData),
        }
    }

    fn applicant(&self) -> Applicant {
        let config = &self.process.config;
        Applicant {
            address: config.address.clone(),
            zone: config.zone.clone(),
            storage_id: self.process.storage_id,
            generation: storage_id::generation(&self.replicas.stores),
            disk: disk_content(&self.membership, &self.replicas),
            boot_id: self.process.boot_id,
            features: config.features,
            has_token: config.join_token.is_some(),
            allows_replacement: config.replace_lost_disks,
            has_waited: self.process.started_at.elapsed() >= SETTLE_DELAY,
            wait_reason: self.membership.wait_reason(),
        }
    }

    async fn on_response(&self, response: JoinResponse) {
        let membership = &self.membership;
        match response {
            JoinResponse::Peers { peers, generation } => {
                self.adopt_generation(generation).await;
                membership.set_wait_reason(None);
                for (node, address) in peers {
                    membership.add_discovered_peer(node, address);
                }
            }
            JoinResponse::Erase => self.process.fail(NodeFailure::DataObsolete),
            JoinResponse::Wait(reason) if reason.is_refusal() => {
                membership.set_wait_reason(Some(reason));
            }
            JoinResponse::Wait(reason) => self.on_no_decision(reason),
            JoinResponse::NoCluster(candidates) => {
                // Nodes that restart before they have saved a topology know no peers, but they need
                // each other to elect a metadata leader.
                if membership.topology().is_none()
                    && disk_content(membership, &self.replicas) != DiskContent::Empty
                {
                    for candidate in candidates.into_iter().filter(|it| it.has_data) {
                        membership.add_discovered_peer(candidate.id, candidate.address);
                    }
                }
                self.on_no_decision(WaitReason::NoCluster);
            }
            JoinResponse::Redirect(_) => {}
        }
    }

    /// Adopts the recovery generation of the cluster that has accepted this node, if the node has
    /// no data. After a crash, a node that is still empty gets the generation again.
    async fn adopt_generation(&self, generation: u32) {
        let (membership, stores) = (&self.membership, &self.replicas.stores);
        if generation <= storage_id::generation(stores)
            || disk_content(membership, &self.replicas) != DiskContent::Empty
        {
            return;
        }
        // Disconnect before the write, so that no node of the old generation fills the disk.
        membership.network.set_generation(generation);
        match storage_id::save(stores, self.process.storage_id, generation).await {
            Ok(()) => membership.connect_peers(),
            Err(error) => {
                self.process.fail(NodeFailure::DiskUnusable { reason: error.to_string().into() });
            }
        }
    }

    /// Reports `reason`, unless the node has a refusal to report, or has peers to wait for.
    fn on_no_decision(&self, reason: WaitReason) {
        let membership = &self.membership;
        if !membership.is_refused() {
            let is_alone = membership.topology().is_none()
                && !membership.is_initial_member()
                && membership.pending_restore().is_none()
                && membership.peers().is_empty();
            let is_urgent = reason == WaitReason::UnknownMembers || reason.needs_operator();
            membership.set_wait_reason((is_alone || is_urgent).then_some(reason));
        }
    }

    /// Returns `true` if this node is the only initial member in its configuration. With an empty
    /// disk, it would create a second cluster.
    fn would_bootstrap_when_empty(&self) -> bool {
        matches!(&self.process.config.members[..], [only] if only.id == self.membership.local_id())
    }
}

/// Looks for disconnected members at the seed addresses, because their stored addresses may be wrong.
/// Never returns.
async fn find_silent_members(process: &Process, membership: &Membership) {
    let (network, mut rng) = (&*membership.network, SmallRng::seed_from_u64(process.boot_id));
    loop {
        sleep(SEARCH_INTERVAL).await;
        let peers = membership.peers();
        if peers.iter().all(|(node, _)| network.is_connected(*node)) {
            continue;
        }
        let mut seeds = Vec::from_iter(resolve_seeds(network, &process.config.seeds).await);
        let is_known = |seed: &String| {
            peers.iter().any(|(node, at)| at == seed && network.is_connected(*node))
        };
        seeds.retain(|seed| !is_known(seed) && Some(seed) != process.config.address.as_ref());
        seeds.shuffle(&mut rng);
        let probe = async |seed: &String| {
            let response =
                call_as_guest(network, seed, &GetPresence, Instant::now() + SEARCH_INTERVAL);
            if let Ok((node, _)) = response.await
                && !network.is_connected(node)
            {
                membership.add_address_hint(node, seed);
            }
        };
        join_all(seeds.iter().take(MAX_SEEDS_PER_ROUND).map(probe)).await;
    }
}

/// Returns what this node's disk holds.
pub(crate) fn disk_content(membership: &Membership, replicas: &Replicas) -> DiskContent {
    if let Some(restore) = membership.pending_restore() {
        return DiskContent::Restored(restore.backup);
    }
    let groups = replicas.stores.log.groups();
    if groups.iter().any(|group| QUARANTINE_GROUPS.contains(&group.0)) {
        return DiskContent::Quarantined;
    }
    if replicas.has_shard_logs() || !replicas.corrupt.lock().is_empty() {
        return DiskContent::Replicas;
    }
    if let Some(topology) = membership.topology() {
        let member = topology.member(membership.local_id());
        return match member.is_none_or(|member| member.state == MemberState::Leaving) {
            true => DiskContent::Decommissioned,
            false => DiskContent::Replicas,
        };
    }
    match replicas.group(METADATA_GROUP).is_none_or(|group| group.log.is_uninitialized()) {
        true => DiskContent::Empty,
        false => DiskContent::Replicas,
    }
}

/// Returns the addresses of all `seeds`. A name that cannot be resolved in time is returned as it
/// is, because it may stand for running nodes.
pub(super) async fn resolve_seeds(network: &dyn Network, seeds: &[String]) -> BTreeSet<String> {
    let lookups = seeds.iter().map(|seed| async move {
        timeout(RESOLVE_TIMEOUT, network.resolve(seed)).await.unwrap_or_else(|_| vec![seed.clone()])
    });
    join_all(lookups).await.into_iter().flatten().collect()
}

/// Sends a join request to `address`, and follows one redirect. Returns the ids of the nodes that
/// responded, in order, and the last response.
async fn ask(
    network: &dyn Network,
    address: &str,
    request: &Applicant,
) -> Result<(Vec<NodeId>, JoinResponse), GuestCallError> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let (first, response) = call_as_guest(network, address, request, deadline).await?;
    let JoinResponse::Redirect(leader) = &response else { return Ok((vec![first], response)) };
    Ok(match call_as_guest(network, leader, request, deadline).await {
        Ok((second, response)) => (vec![first, second], response),
        Err(_) => (vec![first], JoinResponse::Wait(WaitReason::NoLeader)),
    })
}
