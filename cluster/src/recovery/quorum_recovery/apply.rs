//! Writes a recovery plan to the survivors' logs.

use std::{collections::BTreeSet, sync::Arc};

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
    process::storage_id,
    recovery::integrity,
    replication::raft::{
        EntryData, GroupLog, Payload, encode_split, forced_membership, incarnation_of, node_of,
    },
};

/// Carries out a quorum recovery. Gives the survivors a new recovery generation, and appends the
/// planned entries to their logs. An interrupted recovery can be repeated with a new plan.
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
    // The time keeps two separate recoveries of one cluster from choosing the same generation.
    let next = u32::try_from(wall_ms / 1000).unwrap_or(0).max(plan.generation + 1);
    // No log may change before its node refuses the lost nodes. Survivors that missed an earlier
    // recovery keep their generation until the end, so that a repeated plan still recognizes them.
    for survivor in survivors {
        if storage_id::generation(&survivor.stores) == plan.generation {
            save_generation(survivor, next).await?;
        }
    }
    append_entries(plan, survivors, wall_ms).await?;
    let intact = plan.groups.iter().filter(|group| !group.lost_quorum);
    let intact = BTreeSet::from_iter(intact.map(|group| group.group));
    for survivor in survivors {
        let (log, marks) = (survivor.stores.log.as_ref(), plan.rollback_marks(survivor.node));
        let reset = integrity::reset_counters(log, wall_ms, marks, &intact).await;
        reset.map_err(|error| storage_error(survivor.node, METADATA_GROUP, &error))?;
        save_generation(survivor, next).await?;
    }
    Ok(())
}

async fn save_generation(survivor: &Survivor, generation: u32) -> Result<(), RecoveryError> {
    // A node that has never started adopts the generation when it joins.
    let Some(id) = storage_id::load(&survivor.stores) else { return Ok(()) };
    let saved = storage_id::save(&survivor.stores, id, generation).await;
    saved.map_err(|error| storage_error(survivor.node, METADATA_GROUP, &error))
}

/// Appends the planned entries. The metadata group is last, because it completes the recovery.
async fn append_entries(
    plan: &RecoveryPlan,
    survivors: &[Survivor],
    wall_ms: u64,
) -> Result<(), RecoveryError> {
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
    let meta = plan.meta();
    let command = MetadataCommand::Recover {
        removed: plan.removed.clone(),
        groups: plan.lost_groups().map(|group| (group.group, replicas(group))).collect(),
    };
    let steps = plan.split_steps.iter();
    let steps = steps.map(|&(parent, child, step)| MetadataCommand::Split { parent, child, step });
    let mut entries = Vec::from_iter(meta.lost_quorum.then(|| membership_payload(meta)));
    entries.extend(steps.chain([command]).map(|it| EntryPayload::Normal(EntryData(it.encode()))));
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
