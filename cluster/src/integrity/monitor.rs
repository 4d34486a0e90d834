//! The background task that maintains the progress counters and the alarms.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_contracts::admin::AlarmKind;
use heliograph_transport::NodeId;
use tokio::time::{Instant, sleep};

use super::{counter, quarantine};
use crate::{context::Context, features::Feature};

/// Time between two passes when no event wakes the task.
const INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two passes. This limits retries and writes to 50 per second, and delays a
/// new connection's Raft traffic by less than one replication backoff.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

const ROLLED_BACK: &str = "This node started from an older copy of its data directory. Its \
    replicas do not vote until they are re-seeded, which needs a majority of the other nodes.";
const COPYING: &str =
    "The replica has diverged from the majority. It is being copied before it is re-seeded.";
const DISPUTED: &str = "The replica differs from another replica, and no majority decides which \
    one is right. Start the nodes that are down.";

/// Runs until the node stops.
pub(crate) async fn monitor(context: Arc<Context>) {
    let mut topology = context.topology.subscribe();
    let mut writer = counter::Writer::default();
    let passes = async {
        loop {
            if context.is_active(Feature::RollbackDetection) {
                context.integrity.enable();
            }
            counter::report_to_peers(&context);
            counter::reseed_rolled_back(&context);
            update_alarms(&context);
            if let Err(error) = writer.save(&context).await {
                // The log reports its own failure, and the node then stops voting.
                tracing::debug!(%error, "cannot save the progress counters");
            }
            counter::report_to_peers(&context);
            sleep(MIN_INTERVAL).await;
            tokio::select! {
                biased; // All branches do the same; a fixed order keeps simulations deterministic.
                () = context.integrity.changed.notified() => {}
                _ = topology.changed() => {}
                () = sleep(INTERVAL) => {}
            }
        }
    };
    context.stopping.run_until_cancelled(passes).await;
}

/// Repeats the checks with a peer that has connected, because the peer may have restarted.
pub(crate) fn peer_connected(context: &Context, peer: NodeId) {
    for group in context.all_groups() {
        group.checked_leader.lock().take_if(|(leader, _)| *leader == peer);
    }
    context.integrity.counters.lock().reported.remove(&peer);
    context.integrity.changed.notify_one();
}

/// Raises and clears the alarms of this module to match the node's state.
pub(super) fn update_alarms(context: &Context) {
    let (integrity, alarms, node) = (&context.integrity, &context.alarms, context.local().0);
    // This lock also orders concurrent updates.
    let mut disputed = integrity.disputed.lock();
    match integrity.gate.rolled_back.read().is_empty() {
        true => alarms.clear(AlarmKind::DiskRollback, None),
        false => alarms.raise(AlarmKind::DiskRollback, None, ROLLED_BACK),
    }
    disputed.retain(|_, until| Instant::now() < *until);
    let mut details: BTreeMap<u32, String> =
        disputed.keys().map(|group| (group.0, DISPUTED.to_owned())).collect();
    let copying = integrity.copying.lock().clone();
    for (_, copy) in quarantine::list(context.storages.log.as_ref()) {
        let detail = format!(
            "The replica diverged, and a copy of it was saved. Run `heliograph cluster salvage \
             {node}` to recover its waiting messages. Other changes in the copy, such as key \
             revocations, bans and settings, are lost and must be repeated."
        );
        details.insert(copy.group.0, detail);
    }
    details.extend(copying.iter().map(|group| (group.0, COPYING.to_owned())));
    for alarm in alarms.list(node) {
        let has_ended = alarm.group.is_some_and(|group| !details.contains_key(&group));
        if alarm.kind == AlarmKind::ReplicaDiverged && has_ended {
            alarms.clear(alarm.kind, alarm.group);
        }
    }
    for (group, detail) in details {
        alarms.raise(AlarmKind::ReplicaDiverged, Some(group), detail);
    }
}
