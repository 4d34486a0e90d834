//! The background task that detects disk rollbacks by exchanging counters with peers. It also
//! updates the alarms for rolled-back disks and diverged replicas.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_cluster_api::admin::AlarmKind;
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use tokio::time::{Instant, sleep};

use super::{checker::IntegrityChecker, progress_counter, quarantine};

/// Time between two passes of the integrity monitor when no event wakes it.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two passes of the background task that detects disk rollbacks. This limits
/// the task's retries and disk writes to 50 per second.
///
/// Raft traffic on a new connection must wait for the next pass. That wait is shorter than one
/// replication backoff.
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(20);

/// Delay before another attempt to save a copy of a diverged replica. The delay is long because
/// most failures need an operator to fix them.
const COPY_RETRY_BACKOFF: Duration = Duration::from_secs(10);

const ROLLED_BACK_DETAIL: &str = "This node started from an older copy of its data directory. Its replicas do not vote until \
     they are re-seeded (copied again from the leaders). Re-seeding needs a majority of the \
     other nodes to be running.";
const COPYING_DETAIL: &str = "The replica has diverged from the majority. The node is saving a copy of the replica, and \
     will then replace the replica's data with the leader's.";
const DISPUTED_DETAIL: &str = "The replica differs from another replica, and too few replicas are available to decide \
     which one is right. Start the nodes that are down.";

/// Runs the integrity monitor until the node stops. The monitor saves and exchanges the counters
/// that detect disk rollbacks, and updates the alarms for rolled-back disks and diverged replicas.
pub(crate) async fn run_monitor(checker: Arc<IntegrityChecker>) {
    let mut topology = checker.membership.topology.subscribe();
    let mut writer = progress_counter::CounterWriter::default();
    loop {
        progress_counter::report_to_peers(&checker);
        progress_counter::reseed_rolled_back(&checker);
        update_alarms(&checker);
        if let Err(error) = writer.save(&checker).await {
            // A debug message is enough. The log store reports the disk failure itself, and the
            // node then stops voting.
            tracing::debug!(%error, "failed to save the counters that detect disk rollbacks");
        }
        progress_counter::report_to_peers(&checker);
        sleep(MIN_TICK_INTERVAL).await;
        tokio::select! {
            biased; // A fixed polling order keeps simulations deterministic.
            () = checker.changed.notified() => {}
            _ = topology.changed() => {}
            () = sleep(TICK_INTERVAL) => {}
        }
    }
}

/// Repeats the checks for disk rollback and diverged replicas with a peer that has just connected,
/// because the peer may have restarted.
pub(crate) fn on_peer_connected(checker: &IntegrityChecker, peer: NodeId) {
    for group in checker.replicas.all_groups() {
        group.checked_leader.lock().take_if(|(leader, _)| *leader == peer);
    }
    checker.counters.lock().reported.remove(&peer);
    checker.changed.notify_one();
}

/// Raises or clears the alarms for a rolled-back disk and for diverged replicas, to match the
/// node's current state.
pub(super) fn update_alarms(checker: &IntegrityChecker) {
    let (alarms, node) = (&checker.health.alarms, checker.membership.local_id().0);
    // Keep `disputed` locked for the whole function, so that two tasks cannot update the alarms at
    // the same time.
    let mut disputed = checker.disputed.lock();
    match checker.gate.rolled_back.read().is_empty() {
        true => alarms.clear(AlarmKind::DiskRollback, None),
        false => alarms.raise(AlarmKind::DiskRollback, None, ROLLED_BACK_DETAIL),
    }
    disputed.retain(|_, expires_at| Instant::now() < *expires_at);
    let mut details: BTreeMap<u32, String> =
        disputed.keys().map(|group| (group.0, DISPUTED_DETAIL.to_owned())).collect();
    let copying = checker.copying.lock().clone();
    for (_, copy) in quarantine::list(checker.replicas.stores.log.as_ref()) {
        let detail = format!(
            "The replica diverged, and a copy of it was saved. Run `heliograph cluster salvage \
             {node}` to recover the undelivered messages in the copy. That command recovers \
             nothing else, such as group messages, files, key revocations and bans. `heliograph \
             backup` with `--diverged-node {node}` saves all data in the copy."
        );
        details.insert(copy.group.0, detail);
    }
    details.extend(copying.iter().map(|group| (group.0, COPYING_DETAIL.to_owned())));
    for alarm in alarms.list(node) {
        let is_resolved = alarm.group.is_some_and(|group| !details.contains_key(&group));
        if alarm.kind == AlarmKind::ReplicaDiverged && is_resolved {
            alarms.clear(alarm.kind, alarm.group);
        }
    }
    for (group, detail) in details {
        alarms.raise(AlarmKind::ReplicaDiverged, Some(group), detail);
    }
}

/// Saves a copy of a stopped, diverged replica, so that its messages can be recovered later.
/// Retries until the copy is durable or the node stops.
///
/// The caller must have added `group` to `IntegrityChecker::copying`. This function removes `group`
/// from that set on success.
pub(crate) async fn save_copy(checker: &IntegrityChecker, group: GroupId, incarnation: u32) {
    update_alarms(checker);
    let attempts = async {
        while let Err(error) = quarantine::copy_replica(checker, group, incarnation).await {
            tracing::error!(group = group.0, %error, "failed to copy diverged replica, retrying");
            tokio::time::sleep(COPY_RETRY_BACKOFF).await;
        }
        checker.disputed.lock().remove(&group);
        checker.copying.lock().remove(&group);
        update_alarms(checker);
    };
    checker.process.stopping.run_until_cancelled(attempts).await;
}
