//! Builds this node's heartbeat and sends it to all peers.

use heliograph_transport::Lane;

use crate::{
    metadata::features::Feature,
    metrics,
    node::context::Context,
    rpc::node_wire::{self, Heartbeat},
    shard::handle::Role,
};

/// Updates the leadership and readiness gauges.
fn update_gauges(context: &Context, led_shards: usize) {
    ::metrics::gauge!(metrics::SHARDS_LED).set(led_shards as f64);
    let leaderless = context.shards_without_leader();
    ::metrics::gauge!(metrics::SHARDS_WITHOUT_LEADER).set(leaderless as f64);
    let is_ready = context.not_ready_reason().is_none();
    ::metrics::gauge!(metrics::READY).set(f64::from(u8::from(is_ready)));
}

/// Sends all peers a heartbeat with the shards that this node leads and the peers that it suspects.
pub(crate) fn send(context: &Context) {
    let mut led_shards = Vec::new();
    let is_disk_operational = context.disk_health.is_operational();
    for shard in context.shards.all() {
        let leadership = *shard.leadership().borrow();
        if leadership.role == Role::Leader && is_disk_operational {
            led_shards.push((shard.id(), leadership.term));
        }
    }
    let mut suspects = context.detector.lock().suspects();
    update_gauges(context, led_shards.len());
    // A node may report itself as a suspect only if it leads no group. Peers hold an election
    // immediately, so two leaders would otherwise be active.
    let holds_no_lease = context.all_groups().iter().all(|group| !group.is_leader());
    // Self-suspicion marks the node dead, so report low disk space through the heartbeat status
    // instead if peers support that.
    let is_degraded = !is_disk_operational
        || (context.disk_health.is_low_on_space() && !context.reports_low_space());
    if is_degraded && holds_no_lease {
        suspects.insert(context.local_id());
    }
    let heartbeat = Heartbeat {
        wall_ms: context.env.clock.wall_ms(),
        led_shards,
        suspects,
        info: context.heartbeat_info(),
        metadata_version: match context.is_feature_enabled(Feature::HeartbeatMetadataIndex) {
            true => context.topology().map_or(0, |topology| topology.version),
            false => 0,
        },
    };
    let heartbeat = node_wire::encode(&heartbeat);
    for (peer, _) in context.peers() {
        // Ignore send errors, because an unreachable peer gets a later heartbeat.
        let _ = context.network.notify(peer, Lane::Urgent, heartbeat.clone());
    }
}
