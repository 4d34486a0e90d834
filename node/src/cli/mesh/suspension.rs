//! The `heliograph mesh` commands that find and suspend the accounts of web users.

use heliograph_mesh_wire::api::AccountStatus;

use super::args::{AccountsArgs, SuspendArgs};
use crate::{
    cli::{
        cluster::{AdminArgs, ClusterClient, listing::Listing},
        console::{format_age, print_result, sanitize},
        table::Table,
    },
    exit::ExitError,
};

pub(super) async fn set_suspended(args: &SuspendArgs, is_suspended: bool) -> Result<(), ExitError> {
    let call =
        args.admin.call(async |api| api.set_account_suspended(&args.account, is_suspended).await);
    let status = call.await?;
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

pub(super) async fn list(admin: &AdminArgs) -> Result<(), ExitError> {
    let listing = account_listing("no account is suspended");
    let fetch = async |client: &ClusterClient, cursor: Option<&str>| {
        let page = client.call(async |api| api.suspensions(cursor).await).await?;
        Ok((page.accounts, page.next))
    };
    listing.print(admin, fetch).await
}

pub(super) async fn find_accounts(args: &AccountsArgs) -> Result<(), ExitError> {
    let if_empty = "no account owns this node id or has recently sent it an unencrypted message";
    let fetch = async |client: &ClusterClient, _: Option<&str>| {
        Ok((client.call(async |api| api.node_accounts(&args.node).await).await?.accounts, None))
    };
    account_listing(if_empty).print(&args.admin, fetch).await
}

fn account_listing(if_empty: &'static str) -> Listing<AccountStatus> {
    let table = Table::new(["ACCOUNT", "NODE", "SUSPENDED", "NAME"]);
    Listing { table, format_row: format_account, if_empty }
}

fn format_account(status: &AccountStatus) -> Vec<String> {
    let node = status.node_id.map_or_else(|| "–".to_owned(), |id| id.to_string());
    let since = status.suspended_since.map_or("no".to_owned(), |since| format_age(since) + " ago");
    vec![status.account.clone(), node, since, status.name.as_deref().unwrap_or("–").to_owned()]
}
