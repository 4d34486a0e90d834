//! Beats: what a node says of itself to its peers.

use heliograph_transport::Lane;

use crate::{
    metadata::features::Feature,
    metrics,
    node::context::Context,
    rpc::node_wire::{self, Heartbeat},
    shard::handle::Role,
};

/// Says what operators look at first.
fn update_gauges(context: &Context, led_shards: usize) {
    ::metrics::gauge!(metrics::SHARDS_LED).set(led_shards as f64);
    let leaderless = context.shards_without_leader();
    ::metrics::gauge!(metrics::SHARDS_WITHOUT_LEADER).set(leaderless as f64);
    let is_ready = context.not_ready_reason().is_none();
    ::metrics::gauge!(metrics::READY).set(f64::from(u8::from(is_ready)));
}

/// Tells all peers that this node lives, what it leads and whom it suspects.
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
    // Only who leads nothing may say so: the others elect at once, and two would act.
    let holds_no_lease = context.all_groups().iter().all(|group| !group.is_leader());
    // A node short of space would be as good as dead by that: it says what it is where it can.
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
        // A peer that is away hears the next one.
        let _ = context.network.notify(peer, Lane::Urgent, heartbeat.clone());
    }
}
