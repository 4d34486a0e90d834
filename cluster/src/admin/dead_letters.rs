//! Lists dead letters and other issues that need an operator, and retries or discards dead letters.

use futures_util::future::join_all;
use heliograph_cluster_api::admin::{AdminError, DeadLetterAction, DeadLetterId, PendingIssues};
use heliograph_transport::{Lane, NodeId};
use tokio::time::Instant;

use super::{
    client::{AdminClient, REPORT_TIMEOUT},
    wire::{AdminRequest, AdminResponse, NodePendingIssues},
};
use crate::{metadata::group_ids::group_of, model::ShardId};

/// Collects the issues that need an operator from all nodes.
pub(super) async fn pending_issues(
    client: &AdminClient,
    deadline: Instant,
) -> Result<PendingIssues, AdminError> {
    let topology = client.membership.topology().ok_or(AdminError::NotBootstrapped)?;
    let deadline = deadline.min(Instant::now() + REPORT_TIMEOUT);
    let calls = topology.members.iter().map(|member| async move {
        let response = client
            .call_node(member.id, Lane::Urgent, &AdminRequest::ListPendingIssues, deadline)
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

/// Applies `action` to one dead letter, or to all of them if `message` is `None`. Returns the
/// number of dead letters resolved.
pub(super) async fn resolve(
    client: &AdminClient,
    message: Option<DeadLetterId>,
    action: DeadLetterAction,
    deadline: Instant,
) -> Result<u64, AdminError> {
    let topology = client.membership.topology().ok_or(AdminError::NotBootstrapped)?;
    let is_selected = |shard: &ShardId| message.is_none_or(|message| message.shard == shard.0);
    let calls = topology.shards().filter(is_selected).map(|shard| async move {
        let number = message.map(|message| message.number);
        let request = AdminRequest::Resolve { shard: shard.0, number, action };
        match client.call_leader(group_of(shard), Lane::Urgent, &request, deadline).await {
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

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::admin::IssueKind;

    use super::*;
    use heliograph_cluster_api::admin::DeadLetter;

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
