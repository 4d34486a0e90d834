//! The `heliograph mesh` commands that find and suspend the accounts of web users.

use heliograph_mesh_wire::api::AccountStatusList;

use super::args::{AccountsArgs, ListArgs, SuspendArgs};
use crate::{
    cli::{
        cluster::ClusterClient,
        console::{OutputFormat, format_duration, outln, print_json, print_result, sanitize},
    },
    clock,
    exit::ExitError,
};

pub(super) async fn set_suspended(args: &SuspendArgs, is_suspended: bool) -> Result<(), ExitError> {
    let client = ClusterClient::from_args(&args.admin)?;
    let status = client.set_account_suspended(&args.account, is_suspended).await?;
    let action = if is_suspended { "suspended" } else { "lifted the suspension of" };
    // Any subject maps to an account, so show whether that account is in use.
    let user = match status.name.as_deref().zip(status.node_id) {
        Some((name, node_id)) => format!("{}, {node_id}", sanitize(name)),
        None => "which is deleted or has never been used".to_owned(),
    };
    let text = format!("done: {action} account {} ({user})", status.account);
    print_result(args.admin.output, &status, text);
    Ok(())
}

pub(super) async fn list(args: &ListArgs) -> Result<(), ExitError> {
    let list = ClusterClient::from_args(&args.admin)?.suspensions().await?;
    print_accounts(args.admin.output, &list, "no account is suspended");
    Ok(())
}

pub(super) async fn find_accounts(args: &AccountsArgs) -> Result<(), ExitError> {
    let list = ClusterClient::from_args(&args.admin)?.node_accounts(&args.node).await?;
    let if_empty = "no account owns this node id or has recently sent it an unencrypted message";
    print_accounts(args.admin.output, &list, if_empty);
    Ok(())
}

fn print_accounts(output: OutputFormat, list: &AccountStatusList, if_empty: &str) {
    if output == OutputFormat::Json {
        return print_json(list);
    }
    if list.accounts.is_empty() {
        outln!("{if_empty}");
        return;
    }
    outln!("{:<43}  {:<9}  {:<15}  NAME", "ACCOUNT", "NODE", "SUSPENDED");
    let now = clock::since_epoch().as_secs();
    for status in &list.accounts {
        let node = status.node_id.map_or_else(|| "–".to_owned(), |id| id.to_string());
        let since = status.suspended_since.map_or_else(
            || "no".to_owned(),
            |since| format!("{} ago", format_duration(now.saturating_sub(since))),
        );
        let name = sanitize(status.name.as_deref().unwrap_or("–"));
        outln!("{:<43}  {node:<9}  {since:<15}  {name}", status.account);
    }
}
