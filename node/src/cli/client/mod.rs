//! `heliograph send`, `receive` and `file`: a small client over the typed one.
//!
//! - [`args`]: the command lines.
//! - [`session`]: the device's key and API key, kept in files; registers where that is needed.
//! - [`contact`]: whom the device knows, and can seal for.
//! - [`send`], [`receive`], [`mod@file`]: the commands.
//! - [`recovery_code`]: a code on paper, for the day when the phone is gone.
//! - [`link`]: several devices of one person.
//! - [`output`]: lines for people, or one JSON object a line.

mod args;
pub(crate) mod contact;
pub(crate) mod file;
pub(crate) mod link;
mod output;
pub(crate) mod receive;
pub(crate) mod recovery_code;
pub(crate) mod send;
mod session;

use std::{fs, future::Future};

use anyhow::Context as _;
use heliograph_client::{Client, ClientConfig, ClientError};

use self::args::GatewayArgs;
pub(crate) use self::{
    args::{ContactArgs, FileArgs, ReceiveArgs, SendArgs},
    link::LinkArgs,
    recovery_code::RecoveryArgs,
};
use crate::exit::{ExitError, ExitReason, OrExit as _};

/// A client for each address on the command line, without a key.
fn build_clients(args: &GatewayArgs) -> Result<Vec<Client>, ExitError> {
    let gateway_name = args.gateway_name.clone();
    let mut config = ClientConfig { gateway_name, ..ClientConfig::default() };
    if let Some(path) = &args.ca_file {
        config.roots_pem = fs::read(path)
            .with_context(|| format!("--ca-file: cannot read {}", path.display()))
            .or_exit(ExitReason::Configuration)?;
    }
    let client = |url: &String| {
        Client::new(url, &config)
            .with_context(|| format!("--url {url}"))
            .or_exit(ExitReason::Configuration)
    };
    args.url.iter().map(client).collect()
}

/// A failure of the gateway, with the address that was tried.
fn remote_error(clients: &[Client], error: ClientError) -> ExitError {
    let urls: Vec<String> = clients.iter().map(|client| client.endpoint().to_string()).collect();
    let context = format!("at {}", urls.join(", "));
    ExitError::new(ExitReason::Remote, anyhow::Error::new(error).context(context))
}

/// Runs a command of the client.
fn block_on(future: impl Future<Output = Result<(), ExitError>>) -> Result<(), ExitError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(future)
}
