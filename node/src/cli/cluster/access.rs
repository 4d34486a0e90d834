//! `heliograph cluster tokens` and `heliograph cluster whoami`: manage access to the admin API.

use heliograph_client::{AdminClient, CountOutcome, TokenInfo, TokenRequest};

use super::args::{AdminArgs, CreateTokenArgs, TokensCommand};
use crate::{
    cli::{
        console::{
            OutputFormat, format_timestamp, outln, plural, print_done, print_json, print_result,
            sanitize,
        },
        table::format_table,
    },
    clock,
    exit::ExitError,
};

/// Runs `heliograph cluster tokens`.
pub(super) async fn run(command: &TokensCommand) -> Result<(), ExitError> {
    match command {
        TokensCommand::Create(args) => create(args).await,
        TokensCommand::List(admin) => list(admin).await,
        TokensCommand::Revoke { name, admin } => {
            admin.call_once(async |api| api.revoke_token(name).await).await?;
            print_done(admin.output, &format!("token {name} is revoked"));
            Ok(())
        }
        TokensCommand::RevokeAll(admin) => {
            let count = admin.call(AdminClient::revoke_all_tokens).await?;
            let text = format!("done: revoked {}", plural(count, "named token"));
            print_result(admin.output, &CountOutcome::done(count), text);
            Ok(())
        }
        TokensCommand::EndSessions(admin) => {
            let count = admin.call(AdminClient::end_sessions).await?;
            let text = format!("done: ended {}", plural(count, "console session"));
            print_result(admin.output, &CountOutcome::done(count), text);
            Ok(())
        }
    }
}

/// Runs `heliograph cluster whoami`.
pub(super) async fn whoami(args: &AdminArgs) -> Result<(), ExitError> {
    let caller = args.call(AdminClient::whoami).await?;
    let expires = format_expiry(caller.expires);
    let text = format!("{} has the role {} (expires: {expires})", caller.actor, caller.role);
    print_result(args.output, &caller, text);
    Ok(())
}

/// Prints only the token on standard output, so that it can be redirected to a file.
async fn create(args: &CreateTokenArgs) -> Result<(), ExitError> {
    let ttl_seconds = args.ttl.map(|ttl| ttl.as_secs());
    let request = TokenRequest { name: args.name.clone(), role: args.role, ttl_seconds };
    let created = args.admin.call_once(async |api| api.create_token(&request).await).await?;
    match args.admin.output {
        OutputFormat::Text => {
            let TokenInfo { name, role, expires, .. } = created.info;
            eprintln!(
                "Created token {name} with the role {role} (expires: {}). Save it now, because it \
                 is shown only once.",
                format_expiry(expires)
            );
            outln!("{}", created.token);
        }
        OutputFormat::Json => print_json(&created),
    }
    Ok(())
}

async fn list(args: &AdminArgs) -> Result<(), ExitError> {
    let tokens = args.call(AdminClient::tokens).await?;
    let rows = tokens.iter().map(|TokenInfo { name, role, created, created_by, expires }| {
        let (expires, created) = (format_expiry(*expires), format_timestamp(*created));
        vec![name.clone(), role.to_string(), expires, created, sanitize(created_by)]
    });
    let table = format_table(["NAME", "ROLE", "EXPIRES", "CREATED", "CREATED BY"], rows);
    let text = if tokens.is_empty() { "there are no named tokens" } else { table.trim_end() };
    print_result(args.output, &tokens, text);
    Ok(())
}

fn format_expiry(expires: Option<u64>) -> String {
    match expires {
        None => "never".to_owned(),
        Some(time) if time <= clock::now_secs() => "expired".to_owned(),
        Some(time) => format_timestamp(time),
    }
}
