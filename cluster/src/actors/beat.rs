//! Beats: what a node says of itself to its peers.

use heliograph_transport::Lane;

use crate::{
    context::Context,
    features::Feature,
    metrics,
    node_wire::{self, Beat},
    shard_handle::Role,
};

/// Says what operators look at first.
fn measure(context: &Context, leads: usize) {
    ::metrics::gauge!(metrics::SHARDS_LED).set(leads as f64);
    let without = context.shards_without_leader();
    ::metrics::gauge!(metrics::SHARDS_WITHOUT_LEADER).set(without as f64);
    let is_ready = context.not_ready_reason().is_none();
    ::metrics::gauge!(metrics::READY).set(f64::from(u8::from(is_ready)));
}

/// Tells all peers that this node lives, what it leads and whom it suspects.
pub(crate) fn send(context: &Context) {
    let mut leads = Vec::new();
    let disk_works = context.fitness.disk_works();
    for shard in context.shards.all() {
        let leadership = *shard.leadership().borrow();
        if leadership.role == Role::Acting && disk_works {
            leads.push((shard.id(), leadership.term));
        }
    }
    let mut suspects = context.detector.lock().suspects();
    measure(context, leads.len());
    // Only who leads nothing may say so: the others elect at once, and two would act.
    let leads_nothing = context.all_groups().iter().all(|group| !group.may_act());
    // A node short of space would be as good as dead by that: it says what it is where it can.
    let is_unfit = !disk_works || (context.fitness.is_short() && !context.tells_short());
    if is_unfit && leads_nothing {
        suspects.insert(context.local());
    }
    let beat = Beat {
        wall_ms: context.surroundings.clock.wall_ms(),
        leads,
        suspects,
        about: context.about(),
        registry: match context.is_active(Feature::BeatsTellRegistry) {
            true => context.topology().map_or(0, |topology| topology.version),
            false => 0,
        },
    };
    let beat = node_wire::encode(&beat);
    for (peer, _) in context.peers() {
        // A peer that is away hears the next one.
        let _ = context.network.notify(peer, Lane::Urgent, beat.clone());
    }
}
