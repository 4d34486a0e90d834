//! Writes a recovery plan to the survivors' logs.

use std::sync::Arc;

use openraft::EntryPayload;

use super::{
    GroupPlan, RecoveryError, RecoveryPlan, Survivor, splits,
    survey::{find_survivor, storage_error},
};
use crate::{
    machine::{Command, CommandBatch, EntityCommand},
    metadata::{
        MetadataCommand,
        group_ids::{METADATA_GROUP, shard_of},
        group_placement::Replica,
    },
    recovery::integrity,
    replication::{
        membership::PendingRecovery,
        raft::{
            EntryData, GroupLog, Payload, encode_split, forced_membership, incarnation_of, node_of,
        },
    },
};

/// Carries out a quorum recovery by appending the planned entries to the logs of the surviving
/// nodes. The metadata group is written last, so an interrupted recovery can be repeated with a new
/// plan.
///
/// Each recovered shard starts a new epoch at `wall_ms`, the current time in milliseconds since
/// 1970.
///
/// # Errors
/// Returns [`RecoveryError::Storage`] if a log cannot be written.
pub async fn apply(
    plan: &RecoveryPlan,
    survivors: &[Survivor],
    wall_ms: u64,
) -> Result<(), RecoveryError> {
    let meta = plan.meta();
    let command = MetadataCommand::Recover {
        removed: plan.removed.clone(),
        groups: plan.lost_groups().map(|group| (group.group, replicas(group))).collect(),
    };
    let steps = plan.split_steps.iter();
    let steps = steps.map(|&(parent, child, step)| MetadataCommand::Split { parent, child, step });
    let mut entries = Vec::from_iter(meta.lost_quorum.then(|| membership_payload(meta)));
    entries.extend(steps.chain([command]).map(|it| EntryPayload::Normal(EntryData(it.encode()))));
    let recovery = PendingRecovery {
        end: (meta.forced_term, meta.source().last_index + entries.len() as u64),
        lost: plan.topology.lost_nodes().chain(plan.removed.iter().copied()).collect(),
    };
    for Survivor { node, stores } in survivors {
        let reset = integrity::reset_counters(stores.log.as_ref(), wall_ms, recovery.clone()).await;
        reset.map_err(|error| storage_error(*node, METADATA_GROUP, &error))?;
    }
    for group in plan.lost_groups().filter(|group| group.group != METADATA_GROUP) {
        if group.rebuilt_from.is_some()
            && let Some(split) = shard_of(group.group).and_then(|it| plan.topology.split_of(it))
        {
            let Survivor { node, stores } = find_survivor(survivors, group.source_node);
            let forked = splits::fork(stores, &plan.topology, &split).await;
            forked.map_err(|error| storage_error(*node, group.group, &error))?;
        }
        let splits = group.missing_splits.iter().cloned().map(encode_split);
        let mut entries = vec![membership_payload(group)];
        entries.extend(splits.map(|split| EntryPayload::Normal(EntryData(split))));
        entries.push(new_epoch_payload(wall_ms));
        force_append(group, survivors, entries).await?;
    }
    force_append(meta, survivors, entries).await
}

fn replicas(group: &GroupPlan) -> Vec<Replica> {
    let replica = |id: &u64| Replica { node: node_of(*id), incarnation: incarnation_of(*id) };
    group.voters.iter().map(replica).collect()
}

fn membership_payload(group: &GroupPlan) -> Payload {
    EntryPayload::Membership(forced_membership(&group.voters, &group.learners))
}

/// Returns a log entry that starts a new epoch, because the shard's latest sequence numbers may
/// have been lost with the failed nodes.
fn new_epoch_payload(wall_ms: u64) -> Payload {
    let commands = vec![Command::Entities(Box::new(EntityCommand::StartEpoch { wall_ms }))];
    // With `time_ms` set to 0, applying the entry does not change the shard's clock.
    EntryPayload::Normal(EntryData(CommandBatch { time_ms: 0, commands }.encode()))
}

async fn force_append(
    group: &GroupPlan,
    survivors: &[Survivor],
    payloads: Vec<Payload>,
) -> Result<(), RecoveryError> {
    let source = group.source();
    let Survivor { node, stores } = find_survivor(survivors, source.node);
    let log = GroupLog::new(Arc::clone(&stores.log), group.group, source.incarnation);
    let appended = log.force_append(source.raft_id(), group.forced_term, payloads).await;
    appended.map_err(|error| storage_error(*node, group.group, &error))
}
