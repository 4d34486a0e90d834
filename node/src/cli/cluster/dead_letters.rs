//! Lists, retries and drops dead letters, and shows other issues that need an operator.

use std::time::Duration;

use anyhow::Context as _;
use heliograph_cluster_api::admin::{DeadLetter, DeadLetterAction, PendingIssues};
use serde_json::json;

use super::{args::DeadLettersArgs, client::ClusterClient, render::format_table};
use crate::{
    cli::console::{OutputFormat, outln},
    clock,
    exit::ExitError,
};

/// Retries or drops the selected dead letters, or lists the pending issues if none are selected.
pub(super) async fn run(args: &DeadLettersArgs) -> Result<(), ExitError> {
    let client = ClusterClient::from_args(&args.admin)?;
    let (id, action, verb) = match (args.repeat, args.drop) {
        (Some(selector), _) => (selector.0, DeadLetterAction::Retry, "retried"),
        (None, Some(id)) => (Some(id), DeadLetterAction::Drop, "dropped"),
        (None, None) => return list(&client, args.admin.output).await,
    };
    let count = client.resolve_dead_letters(id, action).await?;
    match args.admin.output {
        OutputFormat::Text => outln!("done: {count} dead letters {verb}"),
        OutputFormat::Json => outln!("{}", json!({ "outcome": "done", "count": count })),
    }
    Ok(())
}

async fn list(client: &ClusterClient, output: OutputFormat) -> Result<(), ExitError> {
    let issues = client.pending_issues().await?;
    match output {
        OutputFormat::Text => {
            let now_ms = u64::try_from(clock::since_epoch().as_millis()).unwrap_or(u64::MAX);
            outln!("{}", format_issues(&issues, now_ms).trim_end());
        }
        OutputFormat::Json => {
            outln!("{}", serde_json::to_string(&issues).context("cannot serialize JSON")?)
        }
    }
    Ok(())
}

fn format_issues(issues: &PendingIssues, now_ms: u64) -> String {
    let mut lines = Vec::new();
    if !issues.dead_letters.is_empty() {
        let header = ["MESSAGE", "KIND", "REASON", "SINCE", "TRIED", "WHY"];
        let mut rows = vec![header.map(str::to_owned).to_vec()];
        rows.extend(
            issues.dead_letters.iter().map(|dead_letter| dead_letter_row(dead_letter, now_ms)),
        );
        lines.push(format_table(&rows).trim_end().to_owned());
    }
    if issues.omitted > 0 {
        lines.push(format!("and {} more dead letters", issues.omitted));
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
        format!("{} times", dead_letter.attempts),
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
            "MESSAGE  KIND  REASON           SINCE  TRIED    WHY\n3-17     1     \
             message-refused  1m 1s  6 times  the account is closed\nand 2 more dead \
             letters\nnode 4 is low on disk space: free up space or enlarge the disk\ncannot \
             check shards that have no leader: 0, 5"
        );
    }
}
