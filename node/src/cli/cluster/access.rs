//! `heliograph cluster tokens` and `heliograph cluster whoami`: manage access to the admin API.

use std::time::{Duration, UNIX_EPOCH};

use heliograph_client::{AdminClient, CountOutcome, TokenInfo, TokenRequest};

use super::{
    args::{AdminArgs, CreateTokenArgs, StatusArgs, TokensCommand},
    render::format_table,
};
use crate::{
    cli::console::{OutputFormat, outln, plural, print_done, print_json, print_result, sanitize},
    clock,
    exit::ExitError,
};

/// Runs `heliograph cluster tokens`.
pub(super) async fn run(command: &TokensCommand) -> Result<(), ExitError> {
    match command {
        TokensCommand::Create(args) => create(args).await,
        TokensCommand::List(args) => list(&args.admin).await,
        TokensCommand::Revoke { name, admin } => {
            admin.call_once(async |api| api.revoke_token(name).await).await?;
            print_done(admin.output, &format!("token {name} is revoked"));
            Ok(())
        }
        TokensCommand::RevokeAll(StatusArgs { admin }) => {
            let count = admin.call(AdminClient::revoke_all_tokens).await?;
            let text = format!("done: revoked {}", plural(count, "named token"));
            print_result(admin.output, &CountOutcome::done(count), text);
            Ok(())
        }
        TokensCommand::EndSessions(StatusArgs { admin }) => {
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
    match args.output {
        OutputFormat::Text if tokens.is_empty() => outln!("there are no named tokens"),
        OutputFormat::Text => {
            let header = ["NAME", "ROLE", "EXPIRES", "CREATED", "CREATED BY"];
            let mut rows = vec![header.map(str::to_owned).to_vec()];
            rows.extend(tokens.into_iter().map(|token| {
                let TokenInfo { name, role, created, created_by, expires } = token;
                let (expires, created) = (format_expiry(expires), format_time(created));
                vec![name, role.to_string(), expires, created, sanitize(&created_by)]
            }));
            outln!("{}", format_table(&rows).trim_end());
        }
        OutputFormat::Json => print_json(&tokens),
    }
    Ok(())
}

fn format_expiry(expires: Option<u64>) -> String {
    match expires {
        None => "never".to_owned(),
        Some(time) if time <= clock::now_secs() => "expired".to_owned(),
        Some(time) => format_time(time),
    }
}

/// Formats a time in Unix seconds.
pub(super) fn format_time(seconds: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
}
