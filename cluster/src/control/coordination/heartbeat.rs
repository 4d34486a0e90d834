//! Exchanges heartbeats with all peers, runs the failure detector and starts elections when a peer
//! fails.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use heliograph_transport::{Lane, NodeId, PeerEvent};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::election::Elections;
use crate::{
    health::NodeHealth,
    process::Process,
    replication::{
        membership::{
            Membership,
            failure_detector::{CHECK_INTERVAL, LivenessChanges},
        },
        raft::{RaftRole, node_of},
        readiness::Readiness,
        replicas::Replicas,
    },
    rpc::heartbeat::{Heartbeat, HeartbeatInfo, PeerStatus},
    telemetry::metrics,
};

component! {
    /// Sends this node's heartbeats and handles those of its peers.
    pub(crate) struct Heartbeats {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
        readiness: Arc<Readiness>,
        elections: Arc<Elections>,
    }
}

impl Heartbeats {
    /// Sends a heartbeat to all peers. It lists the shards that this node leads and the nodes that
    /// it suspects of having failed.
    pub(crate) fn send(&self) {
        let mut led_shards = Vec::new();
        let is_disk_operational = self.health.disk.is_operational();
        for shard in self.replicas.shards.all() {
            let leadership = *shard.leadership().borrow();
            if leadership.role == RaftRole::Leader && is_disk_operational {
                led_shards.push((shard.id(), leadership.term));
            }
        }
        let mut suspects = self.membership.detector.lock().suspects();
        let reach = self.membership.detector.lock().reach(self.membership.local_id());
        self.membership.measure_round_trips();
        self.update_gauges(led_shards.len());
        // When a node lists itself as failed in its heartbeat, its peers elect new leaders
        // immediately. The node may do so only if it leads no group, or two leaders would be active
        // at once.
        let holds_no_lease = self.replicas.all_groups().iter().all(|group| !group.is_leader());
        // A node that lists itself as failed in its heartbeat is treated as dead by its peers. Low
        // disk space does not justify that, so report it in the heartbeat's status field instead.
        if !is_disk_operational && holds_no_lease {
            suspects.insert(self.membership.local_id());
        }
        let lagging = self.lagging_nodes();
        self.membership.lag_reports.lock().insert(self.membership.local_id(), lagging.clone());
        let heartbeat = Heartbeat {
            wall_ms: self.process.env.clock.wall_ms(),
            led_shards,
            suspects,
            info: self.heartbeat_info(),
            metadata_version: self.membership.topology().map_or(0, |topology| topology.version),
            secrets_version: self.membership.secrets_version(),
            reach,
            lagging,
        };
        let heartbeat = heartbeat.encode();
        for (peer, _) in self.membership.peers() {
            // Ignore send errors, because an unreachable peer gets a later heartbeat.
            let _ = self.membership.network.notify(peer, Lane::Urgent, heartbeat.clone());
        }
    }

    /// Returns the nodes that lag in the groups that this node leads. A new leader reports none, or
    /// every election would make the followers unready until their first response.
    fn lagging_nodes(&self) -> BTreeSet<NodeId> {
        let groups = self.replicas.all_groups().into_iter();
        let led = groups.filter(|group| group.is_leader() && group.has_settled_term());
        led.flat_map(|group| group.lagging_voters()).collect()
    }

    /// Updates the leadership and readiness gauges.
    fn update_gauges(&self, led_shards: usize) {
        ::metrics::gauge!(metrics::SHARDS_LED).set(led_shards as f64);
        let leaderless = self.membership.shards_without_leader();
        ::metrics::gauge!(metrics::SHARDS_WITHOUT_LEADER).set(leaderless as f64);
        let is_ready = self.readiness.not_ready_reason().is_none();
        ::metrics::gauge!(metrics::READY).set(f64::from(u8::from(is_ready)));
    }

    /// Returns the status that this node reports in its heartbeats.
    fn heartbeat_info(&self) -> HeartbeatInfo {
        let status = match self.readiness.not_ready_reason() {
            _ if self.membership.is_shutting_down() => PeerStatus::ShuttingDown,
            _ if self.membership.is_draining() => PeerStatus::Draining,
            _ if self.health.disk.is_low_on_space() => PeerStatus::LowSpace,
            None => PeerStatus::Ready,
            Some(_) => PeerStatus::NotReady,
        };
        HeartbeatInfo {
            boot_id: self.process.boot_id,
            uptime_ms: self.process.uptime_ms(),
            status,
            client_url: self.process.config.client_url.clone(),
        }
    }

    /// Periodically checks for silent peers and handles the resulting liveness changes.
    pub(crate) async fn run_failure_detector(self: Arc<Self>) {
        let mut ticker = interval(CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            let changes = self.membership.detector.lock().tick(Instant::now());
            self.on_liveness_changes(changes);
            self.check_links();
            // A node without a replica of a shard learns of its new leader from a heartbeat.
            if self.membership.has_new_leadership.swap(false, Ordering::Relaxed) {
                self.send();
            }
        }
    }

    /// Compares the reach of all nodes, and hands the leaderships over if a link of this node is
    /// cut.
    fn check_links(&self) {
        let (membership, now) = (&self.membership, Instant::now());
        let local = membership.local_id();
        let reach = membership.detector.lock().reach(local);
        let mut stability = membership.stability.lock();
        let had_cut_link = stability.has_cut_link(local);
        stability.on_reach(local, reach, now);
        stability.tick(membership.round_trip.get(), now);
        let has_cut_link = stability.has_cut_link(local);
        drop(stability);
        if has_cut_link && !had_cut_link {
            tracing::warn!(
                suspected = ?membership.detector.lock().suspects(),
                "other nodes reach peers that this node does not, moving leaderships to them"
            );
            let elections = Arc::clone(&self.elections);
            let transfers = async move { elections.balance_leaders().await };
            self.process.tasks.spawn("leader-transfer", transfers);
        } else if had_cut_link && !has_cut_link {
            tracing::info!("this node reaches as many peers as the other nodes again");
        }
    }

    /// Handles a heartbeat from a peer.
    pub(crate) fn on_heartbeat(&self, from: NodeId, heartbeat: Heartbeat) {
        let now = Instant::now();
        self.membership.peer_clocks.lock().insert(from, (heartbeat.wall_ms, now));
        if heartbeat.metadata_version > 0 {
            self.record_metadata_version(from, heartbeat.metadata_version);
        }
        // Record this version before the leaders, so that no request reaches a leader with a secret
        // that the leader knows to be replaced.
        self.membership.peer_secrets.record(from, heartbeat.secrets_version);
        for (shard, term) in heartbeat.led_shards {
            self.membership.leaders.update(shard, term, from);
        }
        self.membership.lag_reports.lock().insert(from, heartbeat.lagging);
        self.membership.peer_table.on_heartbeat(from, heartbeat.info, now);
        let changes = self.membership.detector.lock().on_heartbeat(from, heartbeat.suspects, now);
        // Hold the detector's lock, so that a concurrent suspicion is recorded after the reach.
        let detector = self.membership.detector.lock();
        if detector.is_live(from) {
            self.membership.stability.lock().on_reach(from, heartbeat.reach, now);
        }
        drop(detector);
        self.on_liveness_changes(changes);
    }

    /// Records the metadata version that a peer has applied and updates the metadata lag gauge.
    fn record_metadata_version(&self, from: NodeId, version: u64) {
        let mut versions = self.membership.peer_metadata_versions.lock();
        versions.insert(from, version);
        let newest = versions.values().copied().max().unwrap_or(0);
        let local = self.membership.topology().map_or(0, |topology| topology.version);
        ::metrics::gauge!(metrics::METADATA_LAG).set(newest.saturating_sub(local) as f64);
    }

    /// Handles a change in the connection to a peer.
    pub(crate) fn on_peer_event(&self, event: PeerEvent) {
        match event {
            PeerEvent::Connected(node) => {
                self.send();
                let replicas = Arc::clone(&self.replicas);
                self.process.tasks.spawn("reset-backoff", async move {
                    for group in replicas.all_groups() {
                        let members = group.raft.voter_ids().chain(group.raft.learner_ids());
                        let peer_replicas: Vec<u64> =
                            members.filter(|id| node_of(*id) == node).collect();
                        // The node has reconnected, so make Raft replicate to it at once instead of
                        // waiting for the retry backoff.
                        let _ = group.raft.trigger().reset_backoff(peer_replicas).await;
                    }
                });
            }
            PeerEvent::Disconnected(node) => {
                tracing::info!(peer = %node, "peer disconnected");
            }
            PeerEvent::TripwireBroken(node) => {
                let changes =
                    self.membership.detector.lock().on_tripwire_broken(node, Instant::now());
                self.on_liveness_changes(changes);
            }
        }
    }

    /// Reacts to the failure detector's results. Tells the peers which nodes this node now suspects
    /// of having failed, and starts elections in groups whose leader is dead.
    fn on_liveness_changes(&self, changes: LivenessChanges) {
        if changes.is_empty() {
            return;
        }
        tracing::info!(
            suspected = ?changes.suspected,
            dead = ?changes.dead,
            recovered = ?changes.recovered,
            "peer liveness changed"
        );
        for node in &changes.suspected {
            let is_planned = self.membership.peer_table.is_draining(*node);
            self.membership.stability.lock().on_suspected(*node, is_planned, Instant::now());
        }
        if !changes.suspected.is_empty() {
            ::metrics::counter!(metrics::SUSPICIONS_TOTAL)
                .increment(changes.suspected.len() as u64);
            // Send a heartbeat now instead of in 500 ms, to report the suspected node. Peers need
            // this second opinion before they declare that node dead.
            self.send();
        }
        for node in changes.dead {
            for group in self.replicas.all_groups() {
                // Start an election in each group that the dead node led. Do the same in groups
                // without a leader, because their election may have been waiting for the dead
                // node's vote.
                if group.current_leadership().leader.is_none_or(|leader| leader == node) {
                    let election = Arc::clone(&self.elections).replace_leader(group, node);
                    self.process.tasks.spawn("election", election);
                }
            }
            let elections = Arc::clone(&self.elections);
            // If a leadership was being transferred to the dead node, transfer it to another node
            // instead.
            self.process
                .tasks
                .spawn("leader-transfer", async move { elections.retry_transfers().await });
        }
    }
}
