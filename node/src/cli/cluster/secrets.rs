//! `heliograph cluster secrets`: lists and replaces the secrets that all nodes share.

use heliograph_client::{AdminClient, Completion, ReplaceSecretsRequest, SecretInfo, SecretList};
use heliograph_cluster_api::SecretName;

use super::{
    args::{AdminArgs, ReplaceSecretsArgs, SecretsCommand},
    client::ClusterClient,
    render::format_table,
};
use crate::{
    cli::console::{
        OutputFormat, format_timestamp, outln, plural, print_json, print_result, sanitize,
    },
    exit::ExitError,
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
    if args.admin.output == OutputFormat::Json {
        print_json(&outcome);
        return Ok(());
    }
    let version = request.version;
    if version < next_version {
        outln!(
            "nothing changed: an earlier command created version {version}. To replace the \
             secrets again, use --to-version {next_version}."
        );
    } else {
        let count = plural(request.names.len(), "secret");
        outln!("done: replaced {count} with version {version}");
    }
    match outcome.outcome {
        Completion::Done => outln!("Every node uses the new secrets."),
        Completion::Started => outln!(
            "Not every node has confirmed the new secrets. Such a node stops using the old secrets \
             as soon as it reaches another node. Find it with `heliograph cluster status`, and \
             repeat this command to check again."
        ),
    }
    Ok(())
}
