//! `heliograph cluster dead-letters`: lists, retries and drops internal messages that keep failing.
//! Also shows other problems that need an operator, such as low disk space.

use std::time::Duration;

use heliograph_client::{AdminClient, CountOutcome};
use heliograph_cluster_api::admin::{DeadLetter, DeadLetterAction, PendingIssues};

use super::args::DeadLettersCommand;
use crate::{
    cli::{
        console::{plural, print_result},
        table::format_table,
    },
    clock,
    exit::ExitError,
};

/// Runs `heliograph cluster dead-letters`.
pub(super) async fn run(command: &DeadLettersCommand) -> Result<(), ExitError> {
    let (admin, id, action, verb) = match command {
        DeadLettersCommand::List(admin) => {
            let issues = admin.call(AdminClient::pending_issues).await?;
            print_result(admin.output, &issues, format_issues(&issues, clock::now_ms()).trim_end());
            return Ok(());
        }
        DeadLettersCommand::Retry { selector, admin } => {
            (admin, selector.0, DeadLetterAction::Retry, "retried")
        }
        DeadLettersCommand::Drop { id, admin } => {
            (admin, Some(*id), DeadLetterAction::Drop, "dropped")
        }
    };
    let count = admin.call_once(async |api| api.resolve_dead_letters(id, action).await).await?;
    let text = format!("done: {} {verb}", plural(count, "dead letter"));
    print_result(admin.output, &CountOutcome::done(count), text);
    Ok(())
}

fn format_issues(issues: &PendingIssues, now_ms: u64) -> String {
    let mut lines = Vec::new();
    if !issues.dead_letters.is_empty() {
        let header = ["ID", "KIND", "REASON", "AGE", "ATTEMPTS", "ERROR"];
        let rows = issues.dead_letters.iter().map(|letter| dead_letter_row(letter, now_ms));
        lines.push(format_table(header, rows).trim_end().to_owned());
    }
    if issues.omitted > 0 {
        lines.push(format!("and {}", plural(issues.omitted, "more dead letter")));
    }
    for node in &issues.low_disk_nodes {
        lines.push(format!("node {node} is low on disk space: free up space or enlarge the disk"));
    }
    if lines.is_empty() && issues.unreachable_shards.is_empty() {
        lines.push("no dead letters or other pending issues".to_owned());
    }
    if !issues.unreachable_shards.is_empty() {
        let shards: Vec<_> = issues.unreachable_shards.iter().map(ToString::to_string).collect();
        lines.push(format!("cannot check shards that have no leader: {}", shards.join(", ")));
    }
    lines.join("\n")
}

fn dead_letter_row(dead_letter: &DeadLetter, now_ms: u64) -> Vec<String> {
    let seconds = now_ms.saturating_sub(dead_letter.since_ms) / 1000;
    vec![
        dead_letter.id.to_string(),
        dead_letter.kind.to_string(),
        dead_letter.reason.to_string(),
        humantime::format_duration(Duration::from_secs(seconds)).to_string(),
        dead_letter.attempts.to_string(),
        dead_letter.error.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::admin::{DeadLetterId, IssueKind};

    use super::*;

    #[test]
    fn output_lists_dead_letters_low_disks_and_unreachable_shards() {
        assert_eq!(
            format_issues(&PendingIssues::default(), 0),
            "no dead letters or other pending issues"
        );
        let dead_letter = DeadLetter {
            id: DeadLetterId { shard: 3, number: 17 },
            kind: 1,
            reason: IssueKind::MessageRejected,
            since_ms: 1_000,
            attempts: 6,
            error: "the account is closed".into(),
        };
        let issues = PendingIssues {
            dead_letters: vec![dead_letter],
            omitted: 2,
            low_disk_nodes: vec![4],
            unreachable_shards: vec![0, 5],
        };
        assert_eq!(
            format_issues(&issues, 62_500),
            "ID    KIND  REASON           AGE    ATTEMPTS  ERROR\n3-17  1     \
             message-refused  1m 1s  6         the account is closed\nand 2 more dead \
             letters\nnode 4 is low on disk space: free up space or enlarge the disk\ncannot \
             check shards that have no leader: 0, 5"
        );
    }
}
