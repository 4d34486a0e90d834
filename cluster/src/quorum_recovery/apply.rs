//! Writes a plan into the survivors' logs.

use std::sync::Arc;

use openraft::EntryPayload;

use super::{GroupPlan, RecoveryError, RecoveryPlan, Survivor, survey::storage_error};
use crate::{
    integrity,
    machine::{Command, CommandBatch, EntityCommand},
    metadata::{MetadataCommand, group_ids::METADATA_GROUP, group_placement::Replica},
    raft::{EntryData, GroupLog, Payload, forced_membership, raft_id},
};

/// Writes `plan`. Groups first, the registry last: where this is interrupted it can be repeated,
/// with a plan made anew.
///
/// # Errors
/// When a log cannot be written.
pub async fn apply(plan: &RecoveryPlan, survivors: &[Survivor]) -> Result<(), RecoveryError> {
    for Survivor { node, storages } in survivors {
        let cleared = integrity::clear_counters(storages.log.as_ref()).await;
        cleared.map_err(|error| storage_error(*node, METADATA_GROUP, &error))?;
    }
    for group in plan.lost_groups().filter(|group| group.group != METADATA_GROUP) {
        force_append(group, survivors, vec![membership_payload(group), new_epoch_payload()])
            .await?;
    }
    let meta = plan.meta();
    let command = MetadataCommand::Recover {
        removed: plan.removed.clone(),
        groups: plan.lost_groups().map(|group| (group.group, replicas(group))).collect(),
    };
    let command = EntryPayload::Normal(EntryData(command.encode()));
    let entries = match meta.lost_quorum {
        true => vec![membership_payload(meta), command],
        false => vec![command],
    };
    force_append(meta, survivors, entries).await
}

fn replicas(group: &GroupPlan) -> Vec<Replica> {
    let replica = |(node, incarnation)| Replica { node, incarnation };
    group.surviving_voters().into_iter().map(replica).collect()
}

fn membership_payload(group: &GroupPlan) -> Payload {
    EntryPayload::Membership(forced_membership(&group.voters, &group.learners))
}

/// What the group's entities said last to those of others may be lost with the others' logs.
fn new_epoch_payload() -> Payload {
    let commands = vec![Command::Entities(Box::new(EntityCommand::StartEpoch))];
    // Shard time stays what it was.
    EntryPayload::Normal(EntryData(CommandBatch { time_ms: 0, commands }.encode()))
}

async fn force_append(
    group: &GroupPlan,
    survivors: &[Survivor],
    payloads: Vec<Payload>,
) -> Result<(), RecoveryError> {
    let node = group.source_node;
    let survivor = survivors.iter().find(|survivor| survivor.node == node);
    let survivor = survivor.expect("plans keep what survivors hold");
    let replica =
        group.surviving_voters().into_iter().find(|(replica_node, _)| *replica_node == node);
    let (_, incarnation) = replica.expect("the kept log is a voter's");
    let log = GroupLog::new(Arc::clone(&survivor.storages.log), group.group, incarnation);
    log.force_append(raft_id(node, incarnation), group.forced_term, payloads)
        .await
        .map_err(|error| storage_error(node, group.group, &error))
}
