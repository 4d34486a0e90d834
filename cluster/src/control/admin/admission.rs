//! Serves the guest calls with which nodes create or join the cluster.
//!
//! Any node responds, but only the metadata leader admits a node or declares its data obsolete. A
//! node that refuses an applicant for a reason that needs an operator raises the alarm
//! `node-blocked`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_cluster_api::admin::{AdminCommand, AlarmKind, NodeAdmission};
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

use super::{
    admission_rules::{Decision, check_replacement, decide},
    client::{AdminClient, REPORT_TIMEOUT},
    execute::validate_command,
};
use crate::{
    control::coordination::{cluster_init, seed_client::disk_content},
    health::NodeHealth,
    metadata::{
        Enrollment, MetadataCommand, MetadataOutcome, group_ids::METADATA_GROUP,
        member::ClusterMember, topology::Topology,
    },
    process::{Process, storage_id},
    replication::{
        membership::Membership,
        raft::{EntryResponse, RaftGroup},
        replicas::Replicas,
    },
    rpc::{
        Call, Request,
        join::{
            Announcement, Applicant, Candidate, DiskContent, GetPresence, InitialCluster,
            JoinResponse, Presence, WaitReason,
        },
    },
};

/// Maximum number of waiting nodes to remember. It is the largest supported cluster size.
const MAX_APPLICANTS: usize = 1_000;
/// Maximum number of blocked nodes that the alarm describes.
const MAX_LISTED_NODES: usize = 5;
/// Time after its last request at which a node no longer counts as blocked. A blocked node asks at
/// least every 5 s, unless its requests time out.
const BLOCKED_TTL: Duration = Duration::from_secs(15);
/// Time for which a group must lack a majority before an applicant is told so, because that reason
/// points to a destructive recovery. Elections and the restart of another node take less time.
const LOST_MAJORITY_DELAY: Duration = Duration::from_secs(20);
/// Interval at which the alarm is updated.
const ALARM_INTERVAL: Duration = Duration::from_secs(1);

impl Request for GetPresence {
    const NAME: &str = "GetPresence";
    type Handler = Admission;
    type Response = Presence;

    async fn handle(self, admission: &Admission, _: Call) -> Option<Presence> {
        Some(admission.presence())
    }
}

/// The node creates the cluster if it responds with [`Presence::NoCluster`].
impl Request for InitialCluster {
    const NAME: &str = "InitCluster";
    type Handler = Admission;
    type Response = Result<Presence, WaitReason>;

    async fn handle(self, admission: &Admission, _: Call) -> Option<Self::Response> {
        let Admission { process, membership, .. } = admission;
        if membership.topology().is_some() {
            return Some(Ok(Presence::InCluster));
        }
        if !self.members.iter().all(|it| is_valid(it.id, &it.address, &it.zone)) {
            return Some(Err(WaitReason::BadAddress));
        }
        let presence = match cluster_init::check_request(process, membership, &self).await {
            Ok(true) => admission.presence(),
            Ok(false) => Presence::InCluster,
            Err(reason) => return Some(Err(reason)),
        };
        if let Presence::NoCluster(_) = presence {
            membership.set_initial_cluster(self);
        }
        Some(Ok(presence))
    }
}

impl Request for Applicant {
    const NAME: &str = "Apply";
    type Handler = Admission;
    type Response = JoinResponse;

    async fn handle(self, admission: &Admission, call: Call) -> Option<JoinResponse> {
        let Some(topology) = admission.membership.newest_topology() else {
            admission.add_candidate(call.from, self);
            return Some(JoinResponse::NoCluster(admission.candidates()));
        };
        // A node that missed a quorum recovery must give no orders to a recovered node.
        if self.generation > storage_id::generation(&admission.replicas.stores) {
            return Some(JoinResponse::Wait(WaitReason::NoLeader));
        }
        // A member asks when it is out of touch, for example because it has a new address.
        let stored_id = topology.member(call.from).and_then(|member| member.storage_id);
        if let Some(address) = self.address.as_ref().filter(|_| stored_id == Some(self.storage_id))
            && is_valid(call.from, address, "")
        {
            admission.membership.add_address_hint(call.from, address);
        }
        let response = admission.respond(&topology, call.from, &self).await;
        let response = admission.hide_brief_majority_loss(call.from, response);
        admission.track_blocked(call.from, &self, &response);
        Some(response)
    }
}

impl Request for Announcement {
    const NAME: &str = "Announce";
    type Handler = Admission;
    type Response = ();

    async fn handle(self, admission: &Admission, call: Call) -> Option<()> {
        admission.on_announcement(call.from, self, admission.membership.topology().as_deref());
        Some(())
    }
}

/// Responds to the nodes that are not working members.
pub(crate) struct Admission {
    process: Arc<Process>,
    membership: Arc<Membership>,
    replicas: Arc<Replicas>,
    health: Arc<NodeHealth>,
    client: Arc<AdminClient>,
    /// The nodes that have asked while this node knew no cluster.
    candidates: Mutex<BTreeMap<NodeId, Candidate>>,
    /// The nodes that need an operator, each with the time of its last request.
    blocked: Mutex<BTreeMap<NodeId, (WaitReason, Instant)>>,
    /// The times of each applicant's first and last request since a group lost its majority.
    without_majority: Mutex<BTreeMap<NodeId, (Instant, Instant)>>,
    /// The queue of admissions that the audit log has not recorded yet.
    audit: mpsc::Sender<NodeAdmission>,
    unaudited: tokio::sync::Mutex<mpsc::Receiver<NodeAdmission>>,
}

impl Admission {
    pub(crate) fn new(
        process: &Arc<Process>,
        replicas: &Arc<Replicas>,
        health: &Arc<NodeHealth>,
        client: &Arc<AdminClient>,
    ) -> Arc<Self> {
        let (audit, unaudited) = mpsc::channel(MAX_APPLICANTS);
        Arc::new(Self {
            process: Arc::clone(process),
            membership: Arc::clone(&client.membership),
            replicas: Arc::clone(replicas),
            health: Arc::clone(health),
            client: Arc::clone(client),
            candidates: Mutex::default(),
            blocked: Mutex::default(),
            without_majority: Mutex::default(),
            audit,
            unaudited: unaudited.into(),
        })
    }

    /// Waits for an admission that the audit log has not recorded yet.
    pub(super) async fn next_unaudited(&self) -> NodeAdmission {
        self.unaudited.lock().await.recv().await.expect("`self` holds a sender")
    }

    /// Handles the announcement of a cluster that lists this node as a member.
    fn on_announcement(&self, from: NodeId, announced: Announcement, own: Option<&Topology>) {
        let Some(own) = own else {
            if is_valid(from, &announced.address, "") {
                self.membership.set_announced_by(announced.address);
            }
            return;
        };
        if own.extensions.first_storage_id.is_none_or(|id| id == announced.first_storage_id) {
            return;
        }
        // One forgotten node of an earlier cluster must not stop a whole cluster. An operator must
        // decide which cluster is the right one.
        match own.members.len() {
            1 => self.membership.set_wait_reason(Some(WaitReason::SecondCluster)),
            _ => self.mark_blocked(from, WaitReason::OtherCluster),
        }
    }

    /// Returns whether this node is part of a cluster.
    fn presence(&self) -> Presence {
        if self.membership.topology().is_some() {
            return Presence::InCluster;
        }
        if let Some(restore) = self.membership.pending_restore() {
            return Presence::Restored(restore.backup);
        }
        // A cluster that has contacted this node exists, even if it is unreachable now.
        if self.membership.is_refused() || self.membership.announced_by().is_some() {
            return Presence::InCluster;
        }
        Presence::NoCluster(self.candidates())
    }

    /// Remembers an applicant that has asked while this node knows no cluster.
    fn add_candidate(&self, id: NodeId, Applicant { address, zone, disk, .. }: Applicant) {
        let mut candidates = self.candidates.lock();
        if let Some(address) = address
            && is_valid(id, &address, &zone)
            && (candidates.len() < MAX_APPLICANTS || candidates.contains_key(&id))
        {
            let has_data = disk != DiskContent::Empty;
            candidates.insert(id, Candidate { id, address, zone, has_data });
        }
    }

    /// Returns the nodes that are known to wait for a cluster, including this node.
    fn candidates(&self) -> Vec<Candidate> {
        let (config, candidates) = (&self.process.config, self.candidates.lock());
        let own = config.address.clone().map(|address| Candidate {
            id: config.node,
            address,
            zone: config.zone.clone(),
            has_data: disk_content(&self.membership, &self.replicas) != DiskContent::Empty,
        });
        let others = candidates.values().filter(|candidate| candidate.id != config.node).cloned();
        others.chain(own).collect()
    }

    async fn respond(
        &self,
        topology: &Topology,
        node: NodeId,
        applicant: &Applicant,
    ) -> JoinResponse {
        let metadata = match self.replicas.group(METADATA_GROUP) {
            Some(metadata) if metadata.confirmed_term().await.is_some() => metadata,
            _ => return self.respond_as_follower(topology, node, applicant),
        };
        // Read the topology again, because it is known to be current only after the check above.
        let Some(topology) = self.membership.topology() else {
            return JoinResponse::Wait(WaitReason::NoLeader);
        };
        let result = match decide(&topology, node, applicant) {
            _ if self.is_outdated(applicant) => Err(WaitReason::Outdated),
            Decision::Connect => Ok(()),
            Decision::Enroll => self.enroll(&metadata, &topology, node, applicant).await,
            Decision::Replace => self.replace(&metadata, &topology, node, applicant).await,
            Decision::Erase => return JoinResponse::Erase,
            Decision::Wait(reason) => Err(reason),
        };
        result.map_or_else(JoinResponse::Wait, |()| self.peers(&topology))
    }

    /// Redirects to the leader if possible. Otherwise gives only responses that are harmless if the
    /// local topology is outdated.
    fn respond_as_follower(
        &self,
        topology: &Topology,
        node: NodeId,
        applicant: &Applicant,
    ) -> JoinResponse {
        let is_own_request =
            node == self.membership.local_id() && applicant.boot_id == self.process.boot_id;
        if is_own_request || self.membership.wait_reason().is_some() {
            return JoinResponse::Wait(WaitReason::NoLeader);
        }
        let leader =
            self.replicas.group(METADATA_GROUP).and_then(|it| it.current_leadership().leader);
        let leader = leader
            .filter(|leader| self.membership.network.is_connected(*leader))
            .and_then(|leader| topology.member(leader));
        match (decide(topology, node, applicant), leader) {
            (_, None) if self.is_outdated(applicant) => JoinResponse::Wait(WaitReason::Unrecovered),
            (Decision::Connect, None) => self.peers(topology),
            (_, Some(leader)) => JoinResponse::Redirect(leader.address.clone()),
            (Decision::Replace, None) if applicant.has_waited => {
                JoinResponse::Wait(WaitReason::DiskLostWithoutMajority)
            }
            (Decision::Replace, None) => JoinResponse::Wait(WaitReason::DiskLost),
            (_, None) => JoinResponse::Wait(WaitReason::NoLeader),
        }
    }

    /// Returns `true` if the applicant's data is from before this node's last quorum recovery.
    fn is_outdated(&self, applicant: &Applicant) -> bool {
        applicant.generation < storage_id::generation(&self.replicas.stores)
            && !matches!(applicant.disk, DiskContent::Empty | DiskContent::Restored(_))
    }

    /// Lists the members with their stored addresses, and then with any other known addresses.
    fn peers(&self, topology: &Topology) -> JoinResponse {
        let generation = storage_id::generation(&self.replicas.stores);
        let stored = topology.members.iter().map(|member| (member.id, member.address.clone()));
        let mut hints = self.membership.address_hints();
        hints.retain(|(node, _)| topology.member(*node).is_some());
        JoinResponse::Peers { peers: stored.chain(hints).collect(), generation }
    }

    async fn replace(
        &self,
        metadata: &RaftGroup,
        topology: &Topology,
        node: NodeId,
        applicant: &Applicant,
    ) -> Result<(), WaitReason> {
        let observed = self.client.observe_members(topology, Instant::now() + REPORT_TIMEOUT).await;
        let reports = observed.iter().filter_map(|(node, it)| Some((*node, it.report.as_ref()?)));
        let checked = check_replacement(topology, node, applicant, &reports.collect());
        // With a quorum recovery, an operator has already declared the old disk lost.
        let is_enabled = (applicant.allows_replacement && self.process.config.replace_lost_disks)
            || topology.member(node).is_some_and(ClusterMember::is_barred);
        if !is_enabled && checked != Err(WaitReason::DuplicateId) {
            return Err(WaitReason::ReplacementDisabled);
        }
        checked?;
        self.enroll(metadata, topology, node, applicant).await?;
        tracing::warn!(%node, "node lost its disk and was replaced, re-seeding its replicas");
        Ok(())
    }

    /// Reports a lost majority only after it has lasted for [`LOST_MAJORITY_DELAY`].
    fn hide_brief_majority_loss(&self, node: NodeId, response: JoinResponse) -> JoinResponse {
        let (mut requests, now) = (self.without_majority.lock(), Instant::now());
        let previous = requests.remove(&node).filter(|(_, last)| now - *last < BLOCKED_TTL);
        if response != JoinResponse::Wait(WaitReason::DiskLostWithoutMajority) {
            return response;
        }
        let first = previous.map_or(now, |(first, _)| first);
        requests.insert(node, (first, now));
        match now - first < LOST_MAJORITY_DELAY {
            true => JoinResponse::Wait(WaitReason::DiskLost),
            false => response,
        }
    }

    fn track_blocked(&self, node: NodeId, applicant: &Applicant, response: &JoinResponse) {
        match response {
            JoinResponse::Wait(reason) if reason.needs_operator() => {
                self.mark_blocked(node, *reason);
            }
            // The applicant checks an order to erase by itself, and has declined the last one.
            JoinResponse::Erase => {
                let is_declined = |reason: &WaitReason| {
                    reason.needs_operator() || *reason == WaitReason::UnknownMembers
                };
                if let Some(reason) = applicant.wait_reason.filter(is_declined) {
                    self.mark_blocked(node, reason);
                }
            }
            // A member that has data is not the process that was blocked.
            JoinResponse::Peers { .. } if applicant.disk == DiskContent::Empty => {
                self.blocked.lock().remove(&node);
            }
            JoinResponse::Wait(_)
            | JoinResponse::Peers { .. }
            | JoinResponse::NoCluster(_)
            | JoinResponse::Redirect(_) => {}
        }
    }

    fn mark_blocked(&self, node: NodeId, reason: WaitReason) {
        let mut blocked = self.blocked.lock();
        if blocked.len() < MAX_APPLICANTS || blocked.contains_key(&node) {
            blocked.insert(node, (reason, Instant::now()));
        }
    }

    /// Keeps the alarm `node-blocked` raised while any blocked node keeps asking. Never returns.
    pub(crate) async fn run_alarm(self: Arc<Self>) {
        loop {
            sleep(ALARM_INTERVAL).await;
            let mut blocked = self.blocked.lock();
            blocked.retain(|_, (_, asked_at)| asked_at.elapsed() < BLOCKED_TTL);
            let describe = |(node, (reason, _)): (&NodeId, &(WaitReason, Instant))| {
                format!("Node {node} cannot join, because {}.", reason.describe())
            };
            let details: Vec<_> = blocked.iter().take(MAX_LISTED_NODES).map(describe).collect();
            match details.is_empty() {
                true => self.health.alarms.clear(AlarmKind::NodeBlocked, None),
                false => self.health.alarms.raise(AlarmKind::NodeBlocked, None, details.join(" ")),
            }
        }
    }

    /// Admits the applicant as a member.
    async fn enroll(
        &self,
        metadata: &RaftGroup,
        topology: &Topology,
        node: NodeId,
        applicant: &Applicant,
    ) -> Result<(), WaitReason> {
        let member = topology.member(node);
        let address = applicant.address.clone().or_else(|| Some(member?.address.clone()));
        let address = address.filter(|address| is_valid(node, address, &applicant.zone));
        let address = address.ok_or(WaitReason::BadAddress)?;
        let admission = NodeAdmission {
            node: node.0,
            address: address.clone(),
            replaced_address: member.filter(|it| it.admitted).map(|it| it.address.clone()),
            is_confirmed: false,
        };
        let mut record = AuditOnDrop(&self.audit, Some(admission));
        let command = MetadataCommand::Enroll(Enrollment {
            node,
            address,
            zone: applicant.zone.clone(),
            storage_id: applicant.storage_id,
            replaces: member.and_then(|member| member.storage_id),
        });
        let Ok(EntryResponse::Meta(outcome)) = metadata.propose(command.encode()).await else {
            return Err(WaitReason::NoLeader);
        };
        let admitted = record.1.take().filter(|_| outcome == MetadataOutcome::Done);
        record.1 = admitted.map(|admission| NodeAdmission { is_confirmed: true, ..admission });
        match outcome {
            MetadataOutcome::Done => {
                tracing::info!(%node, "node admitted without a join token");
                Ok(())
            }
            MetadataOutcome::AddressTaken(_) => Err(WaitReason::BadAddress),
            MetadataOutcome::NotWanted => Err(WaitReason::NotWanted),
            // A replica is still moving away from the node, another replica is being re-seeded, or
            // another process was admitted first.
            _ => Err(WaitReason::DiskLost),
        }
    }
}

/// Reports an admission to the audit log, even if the applicant cancels its call.
struct AuditOnDrop<'a>(&'a mpsc::Sender<NodeAdmission>, Option<NodeAdmission>);

impl Drop for AuditOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(admission) = self.1.take() {
            // The queue fills up only on a node that has no audit log.
            let _ = self.0.try_send(admission);
        }
    }
}

fn is_valid(node: NodeId, address: &str, zone: &str) -> bool {
    let (address, zone) = (address.to_owned(), zone.to_owned());
    validate_command(&AdminCommand::Invite { node: node.0, address, zone }).is_ok()
}
