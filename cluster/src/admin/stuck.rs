//! What waits for a person, and what operators decide about it.

use std::sync::Arc;

use futures_util::future::join_all;
use heliograph_contracts::admin::{AdminError, MessageNumber, Resolution, Stuck, StuckMessage};
use heliograph_storage as storage;
use heliograph_transport::{Lane, NodeId};
use tokio::time::Instant;

use super::{
    ask::{ask, ask_leader},
    service::REPORT_DEADLINE,
    wire::{AdminAnswer, AdminRequest, NodeStuck},
};
use crate::{
    ShardHandle,
    context::Context,
    groups::group_of,
    machine::{Command, EntityCommand, EntityOutcome, Outcome, entities::queries},
    model::ShardId,
};

/// Messages that a node tells of: more are counted. Some 300 KB.
const TOLD_MAX: usize = 1_000;
/// Messages decided about in one command: a few milliseconds of each replica.
const RESOLVED_MAX: usize = 256;

/// Asks every node what waits there.
pub(super) async fn stuck(context: &Arc<Context>, deadline: Instant) -> Result<Stuck, AdminError> {
    let topology = context.topology().ok_or(AdminError::NotFormed)?;
    let deadline = deadline.min(Instant::now() + REPORT_DEADLINE);
    let asked = topology.members.iter().map(|member| async move {
        let told = ask(context, member.id, Lane::Urgent, &AdminRequest::Stuck, deadline).await;
        (member.id, told)
    });
    let told = join_all(asked).await.into_iter().filter_map(|(node, told)| match told {
        Some(AdminAnswer::Stuck(stuck)) => Some((node, stuck)),
        _ => None,
    });
    Ok(compose(topology.shards(), told))
}

fn compose(
    shards: impl Iterator<Item = ShardId>,
    told: impl Iterator<Item = (NodeId, NodeStuck)>,
) -> Stuck {
    let mut stuck = Stuck::default();
    let mut heard = Vec::new();
    for (node, told) in told {
        stuck.messages.extend(told.messages);
        stuck.more += told.more;
        heard.extend(told.shards);
        if told.is_short {
            stuck.disks.push(node.0);
        }
    }
    stuck.messages.sort_by_key(|message| message.id);
    // A shard that moved meanwhile may have been told of twice.
    stuck.messages.dedup_by_key(|message| message.id);
    stuck.disks.sort_unstable();
    stuck.unheard = shards.map(|shard| shard.0).filter(|shard| !heard.contains(shard)).collect();
    stuck
}

/// What waits in the shards that this node leads, and with itself.
pub(super) fn stuck_here(context: &Context) -> AdminAnswer {
    let is_short = context.fitness.is_short();
    let mut stuck = NodeStuck { is_short, ..NodeStuck::default() };
    for shard in context.shards.all().iter().filter(|shard| shard.fence().is_some()) {
        match read(shard, TOLD_MAX - stuck.messages.len()) {
            Ok((messages, all)) => {
                stuck.more += all.saturating_sub(messages.len() as u64);
                stuck.messages.extend(messages);
                stuck.shards.push(shard.id().0);
            }
            Err(error) => {
                tracing::error!(shard = shard.id().0, %error, "messages set aside cannot be read");
            }
        }
    }
    AdminAnswer::Stuck(stuck)
}

/// The first messages of a shard that were set aside, and how many there are.
fn read(shard: &ShardHandle, limit: usize) -> Result<(Vec<StuckMessage>, u64), storage::Error> {
    let calendar = shard.calendar();
    shard.read(|rows| {
        let all = queries::counts(rows)?.aside.iter().sum();
        let mut messages = queries::set_aside(rows, shard.id(), 0, limit)?;
        for message in &mut messages {
            message.since_ms = calendar.date(message.since_ms);
        }
        Ok((messages, all))
    })
}

/// Brings an operator's decision to the leaders of the shards that it is about.
pub(super) async fn resolve(
    context: &Arc<Context>,
    message: Option<MessageNumber>,
    how: Resolution,
    deadline: Instant,
) -> Result<u64, AdminError> {
    let topology = context.topology().ok_or(AdminError::NotFormed)?;
    let is_meant = |shard: &ShardId| message.is_none_or(|message| message.shard == shard.0);
    let asked = topology.shards().filter(is_meant).map(|shard| async move {
        let number = message.map(|message| message.number);
        let request = AdminRequest::Resolve { shard: shard.0, number, how };
        match ask_leader(context, group_of(shard), Lane::Urgent, &request, deadline).await {
            Some(AdminAnswer::Resolved(count)) => Ok(count),
            _ => Err(AdminError::GroupWithoutLeader(group_of(shard).0)),
        }
    });
    let counts = join_all(asked).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    match (message, counts.iter().sum()) {
        (Some(message), 0) => Err(AdminError::UnknownMessage(message)),
        (_, count) => Ok(count),
    }
}

/// Does it in a shard that this node leads.
pub(super) async fn resolve_here(
    context: &Context,
    shard: u16,
    number: Option<u64>,
    how: Resolution,
    deadline: Instant,
) -> Option<AdminAnswer> {
    let shard = context.shards.get(ShardId(shard)).filter(|shard| shard.fence().is_some());
    let Some(shard) = shard else { return Some(AdminAnswer::NotLeader) };
    let (mut count, mut next) = (0, 0);
    loop {
        let numbers: Vec<u64> = match number {
            Some(number) => vec![number],
            None => {
                let page = |rows: &dyn storage::RowsRead| {
                    queries::set_aside(rows, shard.id(), next, RESOLVED_MAX)
                };
                shard.read(page).ok()?.iter().map(|message| message.id.number).collect()
            }
        };
        let Some(last) = numbers.last().copied() else { break };
        let command = EntityCommand::Resolve { numbers, how };
        let outcome = shard.propose(Command::Entities(Box::new(command)), deadline).await.ok()?;
        if let Outcome::Entities(EntityOutcome::Resolved { count: resolved }) = outcome {
            count += u64::from(resolved);
        }
        // Upwards: what fails again meanwhile is not repeated twice.
        next = last.saturating_add(1);
        if number.is_some() {
            break;
        }
    }
    Some(AdminAnswer::Resolved(count))
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::admin::StuckReason;

    use super::*;

    #[test]
    fn what_nobody_answers_for_is_said() {
        let message = |shard, number| StuckMessage {
            id: MessageNumber { shard, number },
            kind: 1,
            reason: StuckReason::MessageRefused,
            since_ms: 1,
            attempts: 6,
            why: String::new(),
        };
        let first = NodeStuck {
            shards: vec![0, 3],
            messages: vec![message(0, 1), message(3, 9)],
            more: 4,
            is_short: true,
        };
        let second = NodeStuck {
            shards: vec![3],
            messages: vec![message(3, 9), message(3, 8)],
            ..NodeStuck::default()
        };
        let told = [(NodeId(2), first), (NodeId(1), second)];
        let stuck = compose((0..4).map(ShardId), told.into_iter());
        assert_eq!(stuck.messages, [message(0, 1), message(3, 8), message(3, 9)]);
        assert_eq!((stuck.more, stuck.disks, stuck.unheard), (4, vec![2], vec![1, 2]));
    }
}
