//! Decides which silent nodes keep their replicas because their whole zone is down.
//!
//! A zone usually returns with its disks. Replacing its replicas would copy all data between the
//! other zones, and could put the majority of a group into one zone. Its nodes therefore get much
//! more time than a single node.
//!
//! Every node tracks the outages, so that a new metadata leader continues the wait. A node that has
//! restarted starts the wait again, which can only make the wait longer.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use heliograph_transport::NodeId;

use super::observe::NodeLiveness;
use crate::metadata::{
    member::{ClusterMember, MemberState},
    topology::Topology,
};

/// Returns the zones in which no node is live. Nodes without a zone do not form one.
///
/// A zone with one node counts only if the other zones are too few to separate a shard's replicas.
/// Otherwise, replacing that node costs no more than replacing any other, and loses no spread.
pub fn down_zones(topology: &Topology, is_live: impl Fn(NodeId) -> bool) -> BTreeSet<&str> {
    let mut zones: BTreeMap<&str, (usize, bool)> = BTreeMap::new();
    for member in topology.members.iter().filter(|it| it.state != MemberState::Invited) {
        let (size, has_live_node) = zones.entry(&member.zone).or_default();
        *size += 1;
        *has_live_node |= is_live(member.id);
    }
    let live_zones = zones.values().filter(|(_, has_live_node)| *has_live_node).count();
    let has_spare_zone = live_zones >= usize::from(topology.settings.replicas);
    zones.retain(|zone, (size, has_live_node)| {
        !zone.is_empty() && !*has_live_node && (*size > 1 || !has_spare_zone)
    });
    zones.into_keys().collect()
}

/// One node's record of the zones that are down. All points in time are durations since one origin.
#[derive(Debug)]
pub struct ZoneOutages {
    replace_after: Duration,
    replace_zone_after: Duration,
    /// The time at which each zone was last down. An entry stays for `replace_after`, so that the
    /// nodes of a zone can return one by one.
    last_down: BTreeMap<String, Duration>,
    /// For each silent node whose wait has ended, the time at which another node still heard it, or
    /// `None` if no node did.
    heard_by_peer: BTreeMap<NodeId, Option<Duration>>,
    waits: BTreeMap<NodeId, Duration>,
}

impl ZoneOutages {
    /// Creates an empty record. A single node is lost after `replace_after`, and the nodes of a zone
    /// that is down are lost after `replace_zone_after`.
    pub fn new(replace_after: Duration, replace_zone_after: Duration) -> Self {
        let (last_down, heard_by_peer, waits) = Default::default();
        Self { replace_after, replace_zone_after, last_down, heard_by_peer, waits }
    }

    /// Records the liveness of the members at the time `now`.
    pub fn update(
        &mut self,
        topology: &Topology,
        liveness: &BTreeMap<NodeId, NodeLiveness>,
        now: Duration,
    ) {
        let down = down_zones(topology, |node| liveness.get(&node).is_some_and(|it| it.is_live));
        self.last_down.extend(down.into_iter().map(|zone| (zone.to_owned(), now)));
        self.last_down.retain(|_, at| now.saturating_sub(*at) < self.replace_after);
        self.heard_by_peer.retain(|node, _| liveness.get(node).is_some_and(|it| !it.is_live));
        let wait = |member: &ClusterMember| {
            Some((member.id, self.wait(topology, member, liveness.get(&member.id)?, now)?))
        };
        self.waits = topology.members.iter().filter_map(wait).collect();
    }

    /// Returns the nodes that would be lost without an outage of their zone, each with the time that
    /// remains. A wait of zero lasts until [`Self::record_peer_check`] is called.
    pub fn waits(&self) -> &BTreeMap<NodeId, Duration> {
        &self.waits
    }

    /// Records whether any other node hears a node whose wait has ended. If so, only a link is down,
    /// and the wait starts again.
    pub fn record_peer_check(&mut self, node: NodeId, is_heard: bool, now: Duration) {
        self.heard_by_peer.insert(node, is_heard.then_some(now));
    }

    fn wait(
        &self,
        topology: &Topology,
        member: &ClusterMember,
        liveness: &NodeLiveness,
        now: Duration,
    ) -> Option<Duration> {
        let since_down = now.saturating_sub(*self.last_down.get(&member.zone)?);
        if !liveness.is_overdue(self.replace_after)
            || member.state == MemberState::Leaving
            || topology.placements().all(|(_, placement)| !placement.involves(member.id))
        {
            return None;
        }
        let silent_for = match self.heard_by_peer.get(&member.id) {
            Some(heard_at) => now.saturating_sub((*heard_at)?),
            None => liveness.silent_for,
        };
        let remaining = self.replace_zone_after.saturating_sub(silent_for);
        Some(match since_down.is_zero() {
            true => remaining,
            false => remaining.min(self.replace_after.saturating_sub(since_down)),
        })
    }
}
