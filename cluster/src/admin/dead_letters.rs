//! Lists dead letters and other issues that need an operator, and retries or discards dead letters.

use std::sync::Arc;

use futures_util::future::join_all;
use heliograph_cluster_api::admin::{
    AdminError, DeadLetter, DeadLetterAction, DeadLetterId, PendingIssues,
};
use heliograph_storage as storage;
use heliograph_transport::{Lane, NodeId};
use tokio::time::Instant;

use super::{
    client::{call_leader, call_node},
    service::REPORT_TIMEOUT,
    wire::{AdminRequest, AdminResponse, NodePendingIssues},
};
use crate::{
    ShardHandle,
    machine::{Command, EntityCommand, EntityOutcome, Outcome, entities::queries},
    metadata::group_ids::group_of,
    model::ShardId,
    node::context::Context,
};

/// Maximum number of dead letters in one node's report (about 300 KB). The rest are only counted.
const MAX_REPORTED_MESSAGES: usize = 1_000;
/// Maximum number of dead letters resolved by one command. Applying a full batch takes each replica
/// a few milliseconds.
const MAX_RESOLVE_BATCH_SIZE: usize = 256;

/// Collects the issues that need an operator from all nodes.
pub(super) async fn pending_issues(
    context: &Arc<Context>,
    deadline: Instant,
) -> Result<PendingIssues, AdminError> {
    let topology = context.topology().ok_or(AdminError::NotBootstrapped)?;
    let deadline = deadline.min(Instant::now() + REPORT_TIMEOUT);
    let calls = topology.members.iter().map(|member| async move {
        let response =
            call_node(context, member.id, Lane::Urgent, &AdminRequest::ListPendingIssues, deadline)
                .await;
        (member.id, response)
    });
    let response =
        join_all(calls).await.into_iter().filter_map(|(node, response)| match response {
            Some(AdminResponse::PendingIssues(report)) => Some((node, report)),
            _ => None,
        });
    Ok(merge_reports(topology.shards(), response))
}

fn merge_reports(
    shards: impl Iterator<Item = ShardId>,
    report: impl Iterator<Item = (NodeId, NodePendingIssues)>,
) -> PendingIssues {
    let mut merged = PendingIssues::default();
    let mut reported_shards = Vec::new();
    for (node, report) in report {
        merged.dead_letters.extend(report.dead_letters);
        merged.omitted += report.omitted;
        reported_shards.extend(report.shards);
        if report.is_low_on_space {
            merged.low_disk_nodes.push(node.0);
        }
    }
    merged.dead_letters.sort_by_key(|message| message.id);
    // A shard whose leader changed during the requests may have been reported by two nodes.
    merged.dead_letters.dedup_by_key(|message| message.id);
    merged.low_disk_nodes.sort_unstable();
    merged.unreachable_shards =
        shards.map(|shard| shard.0).filter(|shard| !reported_shards.contains(shard)).collect();
    merged
}

/// Reports the dead letters of the shards that this node leads, and whether its disk is low on
/// space.
pub(super) fn pending_issues_local(context: &Context) -> AdminResponse {
    let is_low_on_space = context.disk_health.is_low_on_space();
    let mut report = NodePendingIssues { is_low_on_space, ..NodePendingIssues::default() };
    for shard in context.shards.all().iter().filter(|shard| shard.fence().is_some()) {
        match read_dead_letters(shard, MAX_REPORTED_MESSAGES - report.dead_letters.len()) {
            Ok((messages, total)) => {
                report.omitted += total.saturating_sub(messages.len() as u64);
                report.dead_letters.extend(messages);
                report.shards.push(shard.id().0);
            }
            Err(error) => {
                tracing::error!(shard = shard.id().0, %error, "failed to read dead letters");
            }
        }
    }
    AdminResponse::PendingIssues(report)
}

/// Returns a shard's first `limit` dead letters and the total number of its dead letters.
fn read_dead_letters(
    shard: &ShardHandle,
    limit: usize,
) -> Result<(Vec<DeadLetter>, u64), storage::Error> {
    let calendar = shard.calendar();
    shard.read(|rows| {
        let total = queries::counts(rows)?.dead_letters.iter().sum();
        let mut messages = queries::list_dead_letters(rows, shard.id(), 0, limit)?;
        for message in &mut messages {
            message.since_ms = calendar.to_date_ms(message.since_ms);
        }
        Ok((messages, total))
    })
}

/// Applies `action` to one dead letter, or to all of them if `message` is `None`. Returns the
/// number of dead letters resolved.
pub(super) async fn resolve(
    context: &Arc<Context>,
    message: Option<DeadLetterId>,
    action: DeadLetterAction,
    deadline: Instant,
) -> Result<u64, AdminError> {
    let topology = context.topology().ok_or(AdminError::NotBootstrapped)?;
    let is_selected = |shard: &ShardId| message.is_none_or(|message| message.shard == shard.0);
    let calls = topology.shards().filter(is_selected).map(|shard| async move {
        let number = message.map(|message| message.number);
        let request = AdminRequest::Resolve { shard: shard.0, number, action };
        match call_leader(context, group_of(shard), Lane::Urgent, &request, deadline).await {
            Some(AdminResponse::Resolved(count)) => Ok(count),
            _ => Err(AdminError::GroupWithoutLeader(group_of(shard).0)),
        }
    });
    let counts = join_all(calls).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    match (message, counts.iter().sum()) {
        (Some(message), 0) => Err(AdminError::UnknownDeadLetter(message)),
        (_, count) => Ok(count),
    }
}

/// Applies `action` to one or all dead letters of a shard that this node leads.
pub(super) async fn resolve_local(
    context: &Context,
    shard: u16,
    number: Option<u64>,
    action: DeadLetterAction,
    deadline: Instant,
) -> Option<AdminResponse> {
    let shard = context.shards.get(ShardId(shard)).filter(|shard| shard.fence().is_some());
    let Some(shard) = shard else { return Some(AdminResponse::NotLeader) };
    let (mut count, mut next) = (0, 0);
    loop {
        let seqs: Vec<u64> = match number {
            Some(number) => vec![number],
            None => {
                let page = |rows: &dyn storage::RowsRead| {
                    queries::list_dead_letters(rows, shard.id(), next, MAX_RESOLVE_BATCH_SIZE)
                };
                shard.read(page).ok()?.iter().map(|message| message.id.number).collect()
            }
        };
        let Some(last) = seqs.last().copied() else { break };
        let command = EntityCommand::ResolveDeadLetters { seqs, resolution: action };
        let outcome = shard.propose(Command::Entities(Box::new(command)), deadline).await.ok()?;
        if let Outcome::Entities(EntityOutcome::Resolved { count: resolved }) = outcome {
            count += u64::from(resolved);
        }
        // Only move forward, so that a message that fails again is not retried twice.
        next = last.saturating_add(1);
        if number.is_some() {
            break;
        }
    }
    Some(AdminResponse::Resolved(count))
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::admin::IssueKind;

    use super::*;

    #[test]
    fn merge_deduplicates_messages_and_lists_unreported_shards() {
        let message = |shard, number| DeadLetter {
            id: DeadLetterId { shard, number },
            kind: 1,
            reason: IssueKind::MessageRejected,
            since_ms: 1,
            attempts: 6,
            error: String::new(),
        };
        let first = NodePendingIssues {
            shards: vec![0, 3],
            dead_letters: vec![message(0, 1), message(3, 9)],
            omitted: 4,
            is_low_on_space: true,
        };
        let second = NodePendingIssues {
            shards: vec![3],
            dead_letters: vec![message(3, 9), message(3, 8)],
            ..NodePendingIssues::default()
        };
        let reports = [(NodeId(2), first), (NodeId(1), second)];
        let merged = merge_reports((0..4).map(ShardId), reports.into_iter());
        assert_eq!(merged.dead_letters, [message(0, 1), message(3, 8), message(3, 9)]);
        assert_eq!(
            (merged.omitted, merged.low_disk_nodes, merged.unreachable_shards),
            (4, vec![2], vec![1, 2])
        );
    }
}
