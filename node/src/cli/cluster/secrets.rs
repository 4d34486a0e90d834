//! `heliograph cluster secrets`: lists and replaces the secrets that all nodes share.

use heliograph_client::{AdminClient, Completion, ReplaceSecretsRequest, SecretInfo, SecretList};
use heliograph_cluster_api::SecretName;

use super::{
    args::{AdminArgs, ReplaceSecretsArgs, SecretsCommand},
    client::ClusterClient,
};
use crate::{
    cli::{
        console::{format_timestamp, plural, print_result, sanitize},
        table::format_table,
    },
    exit::{ExitError, exit_error},
};

/// Runs `heliograph cluster secrets`.
pub(super) async fn run(command: &SecretsCommand) -> Result<(), ExitError> {
    match command {
        SecretsCommand::List(admin) => list(admin).await,
        SecretsCommand::Replace(args) => replace(args).await,
    }
}

async fn list(args: &AdminArgs) -> Result<(), ExitError> {
    let list = args.call(AdminClient::secrets).await?;
    let rows = list.secrets.iter().map(|SecretInfo { name, version, replaced, effect }| {
        let replaced = replaced.map_or_else(|| "never".to_owned(), format_timestamp);
        vec![name.to_string(), version.to_string(), replaced, sanitize(effect)]
    });
    let table = format_table(["NAME", "VERSION", "REPLACED", "EFFECT OF A REPLACEMENT"], rows);
    let text = format!("{table}\nThe next replacement needs --to-version {}.", list.next_version);
    print_result(args.output, &list, text);
    Ok(())
}

async fn replace(args: &ReplaceSecretsArgs) -> Result<(), ExitError> {
    let is_selected = |name: &SecretName| args.all || args.names.contains(name);
    let names = SecretName::ALL.into_iter().filter(is_selected).collect();
    let request = ReplaceSecretsRequest { names, version: args.to_version };
    let client = ClusterClient::from_args(&args.admin)?;
    let SecretList { next_version, .. } = client.call(AdminClient::secrets).await?;
    let outcome = client.call(async |api| api.replace_secrets(&request).await).await?;
    let confirmation = match outcome.outcome {
        Completion::Done => "Every node uses the new secrets.",
        Completion::Started => {
            "Not every node has confirmed the new secrets. Such a node stops using the old secrets \
             as soon as it reaches another node. Find it with `heliograph cluster status`, and \
             repeat this command to check again."
        }
    };
    let version = request.version;
    // `next_version` was read before the request, so a retry on another node still succeeds.
    if version < next_version {
        print_result(args.admin.output, &outcome, confirmation);
        return Err(exit_error!(
            Configuration,
            "nothing changed: an earlier command created version {version}. To replace the \
             secrets again, use --to-version {next_version}."
        ));
    }
    let count = plural(request.names.len(), "secret");
    let text = format!("done: replaced {count} with version {version}\n{confirmation}");
    print_result(args.admin.output, &outcome, text);
    Ok(())
}
