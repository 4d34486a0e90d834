//! Lists dead letters and other issues that need an operator, and retries or discards dead letters.

use futures_util::future::join_all;
use heliograph_cluster_api::admin::{
    AdminError, DeadLetter, DeadLetterAction, DeadLetterId, PendingIssues,
};
use heliograph_storage::{Error as StorageError, RowsRead};
use heliograph_transport::{Lane, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    client::{AdminClient, REPORT_TIMEOUT},
    handler::AdminHandler,
};
use crate::{
    machine::{entities::queries, typed},
    messaging::leader::led_shards::propose,
    metadata::group_ids::group_of,
    model::ShardId,
    replication::shard::handle::ShardHandle,
    rpc::{Call, Request},
};

/// Maximum number of dead-lettered messages that one node lists in its report of pending issues
/// (about 300 KB). The report only counts any further messages.
const MAX_REPORTED_MESSAGES: usize = 1_000;

/// Maximum number of dead letters resolved by one command. Applying a full batch takes each replica
/// a few milliseconds.
const MAX_RESOLVE_BATCH_SIZE: usize = 256;

/// Asks a node for the dead letters of the shards that it leads, and whether its disk is low on
/// space.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ListPendingIssues;

/// One node's issues that need an operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodePendingIssues {
    /// The shards that the node leads, and whose dead letters this report covers.
    pub(crate) shards: Vec<u16>,
    /// The dead letters of the shards that the node leads.
    pub(crate) dead_letters: Vec<DeadLetter>,
    /// The number of dead-lettered messages that are not listed because the report reached its size
    /// limit.
    pub(crate) omitted: u64,
    /// Whether the node is low on disk space.
    pub(crate) is_low_on_space: bool,
}

impl Request for ListPendingIssues {
    const NAME: &str = "ListPendingIssues";
    type Handler = AdminHandler;
    type Response = NodePendingIssues;

    async fn handle(self, admin: &AdminHandler, _: Call) -> Option<Self::Response> {
        let is_low_on_space = admin.reporter.health.disk.is_low_on_space();
        let mut report = NodePendingIssues { is_low_on_space, ..NodePendingIssues::default() };
        for shard in admin.replicas.shards.all().iter().filter(|shard| shard.fence().is_some()) {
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
        Some(report)
    }
}

/// Returns a shard's first `limit` dead letters and the total number of its dead letters.
fn read_dead_letters(
    shard: &ShardHandle,
    limit: usize,
) -> Result<(Vec<DeadLetter>, u64), StorageError> {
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

/// Collects the issues that need an operator from all nodes.
pub(super) async fn pending_issues(
    client: &AdminClient,
    deadline: Instant,
) -> Result<PendingIssues, AdminError> {
    let topology = client.topology()?;
    let deadline = deadline.min(Instant::now() + REPORT_TIMEOUT);
    let calls = topology.members.iter().map(|member| async move {
        let report = client.call_node(member.id, Lane::Urgent, ListPendingIssues, deadline).await;
        Some((member.id, report?))
    });
    Ok(merge_reports(topology.shards(), join_all(calls).await.into_iter().flatten()))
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

/// Retries or discards dead letters, and returns their number. Sent to the shard's leader.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ResolveDeadLetters {
    pub(crate) shard: ShardId,
    /// The number of the dead letter, or `None` for all dead letters of the shard.
    pub(crate) number: Option<u64>,
    pub(crate) action: DeadLetterAction,
}

impl Request for ResolveDeadLetters {
    const NAME: &str = "ResolveDeadLetters";
    type Handler = AdminHandler;
    type Response = u64;

    async fn handle(self, admin: &AdminHandler, call: Call) -> Option<u64> {
        let Self { shard, number, action } = self;
        let shard = admin.led_shard(shard)?;
        let (mut count, mut next) = (0, 0);
        loop {
            let seqs: Vec<u64> = match number {
                Some(number) => vec![number],
                None => {
                    let page = |rows: &dyn RowsRead| {
                        queries::list_dead_letters(rows, shard.id(), next, MAX_RESOLVE_BATCH_SIZE)
                    };
                    shard.read(page).ok()?.iter().map(|message| message.id.number).collect()
                }
            };
            let Some(last) = seqs.last().copied() else { break };
            let command = typed::resolve_dead_letters(seqs, action);
            count += u64::from(propose(&shard, command, call.deadline).await.ok()?);
            // Continue after the last dead letter of this batch, so that a retried message that
            // fails again is not retried a second time.
            next = last.saturating_add(1);
            if number.is_some() {
                break;
            }
        }
        Some(count)
    }
}

/// Applies `action` to one dead letter, or to all of them if `message` is `None`. Returns the
/// number of dead letters resolved.
pub(super) async fn resolve(
    client: &AdminClient,
    message: Option<DeadLetterId>,
    action: DeadLetterAction,
    deadline: Instant,
) -> Result<u64, AdminError> {
    let topology = client.topology()?;
    let is_selected = |shard: &ShardId| message.is_none_or(|message| message.shard == shard.0);
    let number = message.map(|message| message.number);
    let calls = topology.shards().filter(is_selected).map(|shard| {
        let request = ResolveDeadLetters { shard, number, action };
        client.call_leader(group_of(shard), Lane::Urgent, request, deadline)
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
