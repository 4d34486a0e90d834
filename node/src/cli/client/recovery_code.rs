//! `heliograph recovery`: a code on paper, by which a new phone has the id of one that is gone.

use std::{io, time::Duration};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use heliograph_client::RecoveryCode;
use heliograph_cluster_api::Env;
use serde_json::json;

use super::{
    args::GatewayArgs,
    block_on,
    session::{DeviceSession, call_with_retry},
};
use crate::{
    cli::console::{OutputFormat, outln, print_stderr},
    exit::{ExitError, ExitReason, OrExit as _},
};

/// How long the gateway may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of `recovery`.
#[derive(Debug, Args)]
pub(crate) struct RecoveryArgs {
    /// What to do.
    #[command(subcommand)]
    command: RecoveryCommand,
}

/// What to do.
#[derive(Debug, Subcommand)]
enum RecoveryCommand {
    /// Print a new code of the device, to be kept on paper
    Make {
        /// Which device, at which gateway.
        #[command(flatten)]
        gateway: GatewayArgs,
        /// The code that counts, which ends then; without it that goes on to count for two weeks
        #[arg(long, value_name = "CODE")]
        old: Option<String>,
    },
    /// Take the device's id over with another key, by its code; all that it had before ends
    Use {
        /// Which device, at which gateway; the key must not be the old one.
        #[command(flatten)]
        gateway: GatewayArgs,
        /// The code; read from standard input when left out
        #[arg(value_name = "CODE")]
        code: Option<String>,
    },
}

/// Runs the command.
pub(crate) fn run(args: &RecoveryArgs) -> Result<(), ExitError> {
    match &args.command {
        RecoveryCommand::Make { gateway, old } => {
            let old = old.as_deref().map(parse_code).transpose()?;
            block_on(create_code(gateway, old.as_ref()))
        }
        RecoveryCommand::Use { gateway, code: Some(code) } => {
            block_on(recover_device(gateway, parse_code(code)?))
        }
        RecoveryCommand::Use { gateway, code: None } => {
            let mut line = String::new();
            io::stdin().read_line(&mut line).context("cannot read the code")?;
            block_on(recover_device(gateway, parse_code(&line)?))
        }
    }
}

fn parse_code(text: &str) -> Result<RecoveryCode, ExitError> {
    let hint =
        "a recovery code has 32 digits from 0 to f, as `heliograph recovery make` printed them";
    RecoveryCode::from_text(text).context(hint).or_exit(ExitReason::Configuration)
}

async fn create_code(gateway: &GatewayArgs, old: Option<&RecoveryCode>) -> Result<(), ExitError> {
    let mut session = DeviceSession::open(gateway).await?;
    let code = RecoveryCode::generate(&Env::system());
    let (device, key) = (session.device.clone(), session.key.clone());
    let request = async |client: &heliograph_client::Client| {
        client.set_recovery_code((&device, &key), &code, old).await
    };
    call_with_retry(&mut session, REQUEST_TIMEOUT, request).await?;
    match gateway.output {
        OutputFormat::Text => {
            outln!("{}", code.expose());
            print_stderr(format_args!(
                "write it down: it is shown once, and whoever has it has the id of {:?}",
                device.as_str()
            ));
        }
        OutputFormat::Json => {
            outln!("{}", json!({ "device_id": device.as_str(), "recovery_code": code.expose() }));
        }
    }
    Ok(())
}

async fn recover_device(gateway: &GatewayArgs, code: RecoveryCode) -> Result<(), ExitError> {
    let session = DeviceSession::recover(gateway, &code, REQUEST_TIMEOUT).await?;
    let name = session.device.as_str();
    match gateway.output {
        OutputFormat::Text => outln!(
            "{name:?} is yours again. The code is used up: make another one with `heliograph recovery make`. Others \
             seal for the old key until you give them what `heliograph contact show` prints"
        ),
        OutputFormat::Json => outln!("{}", json!({ "device_id": name, "outcome": "done" })),
    }
    Ok(())
}
