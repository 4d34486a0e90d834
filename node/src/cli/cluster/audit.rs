//! `heliograph cluster audit`: shows recent operator actions.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;

use super::{args::StatusArgs, client::ClusterClient, render::format_table};
use crate::{
    cli::console::{OutputFormat, outln},
    exit::ExitError,
};

/// Prints the audit log, newest entry first.
pub(super) async fn run(args: &StatusArgs) -> Result<(), ExitError> {
    let entries = ClusterClient::from_args(&args.admin)?.audit_log().await?;
    match args.admin.output {
        OutputFormat::Text if entries.is_empty() => outln!("the audit log is empty"),
        OutputFormat::Text => {
            let mut rows =
                vec![["TIME", "ACTION", "NODE", "HTTP STATUS"].map(str::to_owned).to_vec()];
            rows.extend(entries.iter().map(|entry| {
                let time =
                    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(entry.time));
                let node = entry.node.map_or("-".into(), |node| node.to_string());
                let status = entry.status.map_or("unknown".into(), |status| status.to_string());
                vec![time.to_string(), entry.action.clone(), node, status]
            }));
            outln!("{}", format_table(&rows).trim_end());
        }
        OutputFormat::Json => {
            outln!("{}", serde_json::to_string(&entries).context("cannot serialize JSON")?)
        }
    }
    Ok(())
}
