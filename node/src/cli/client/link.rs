//! `heliograph link`: links devices that belong to the same user.
//!
//! Each linked device's decryption key is stored in a separate file next to this device's key.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use heliograph_client::{Client, DeviceEncryptionKey, LinkCode};
use heliograph_cluster_api::model::DeviceId;
use qrcodegen::{QrCode, QrCodeEcc};
use serde::Serialize;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use super::{
    args::GatewayArgs,
    contact_store::linked_key_path,
    output::DeviceOutput,
    session::{DeviceSession, call_with_retry},
};
use crate::{
    cli::{
        console::{
            OutputFormat, outln, print_done, print_json, print_result, print_stderr, render_qr_code,
        },
        runtime::block_on,
    },
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util::{self, FileMode},
};

/// Maximum time for a request to the cluster, including retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a link code is valid.
const CODE_TTL: Duration = Duration::from_secs(10 * 60);
/// Interval between checks for whether the other device has used the link code.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `link`.
#[derive(Debug, Args)]
#[command(
    after_help = "Two linked devices each receive a copy of the other's new messages. They share \
        their decryption keys, which the server never sees. A device still knows your key after \
        you unlink it. If you lose a linked device, replace your key with `heliograph recovery`."
)]
pub(crate) struct LinkArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    command: LinkCommand,
}

/// The subcommands of `link`.
#[derive(Debug, Subcommand)]
enum LinkCommand {
    /// Print a code for linking another device to this device, and wait until the other device uses
    /// the code
    Offer {
        /// Options for the local device and the nodes to connect to.
        #[command(flatten)]
        gateway: GatewayArgs,
    },
    /// Link this device to another device of yours, so that each receives the other's messages
    Accept {
        /// Options for the local device and the nodes to connect to.
        #[command(flatten)]
        gateway: GatewayArgs,
        /// The code that `link offer` printed on the other device
        #[arg(value_name = "CODE")]
        code: String,
        /// Send this device's private decryption key without asking for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// List the devices linked to this device
    List {
        /// Options for the local device and the nodes to connect to.
        #[command(flatten)]
        gateway: GatewayArgs,
    },
    /// Remove the link with another device, so that neither receives copies of the other's messages
    Remove {
        /// Options for the local device and the nodes to connect to.
        #[command(flatten)]
        gateway: GatewayArgs,
        /// Id of the linked device
        #[arg(value_name = "ID")]
        id: String,
    },
}

/// The JSON output for a new link code.
#[derive(Serialize)]
struct CodeOutput {
    code: String,
}

/// Runs `heliograph link`.
pub(crate) fn run(args: &LinkArgs) -> Result<(), ExitError> {
    match &args.command {
        LinkCommand::Offer { gateway } => block_on(offer_link(gateway)),
        LinkCommand::Accept { gateway, code, yes } => {
            let code = code.parse::<LinkCode>().or_exit(ExitReason::Configuration)?;
            confirm_key_transfer(*yes).or_exit(ExitReason::Configuration)?;
            block_on(accept_link(gateway, code))
        }
        LinkCommand::List { gateway } => block_on(list(gateway)),
        LinkCommand::Remove { gateway, id } => {
            let other = DeviceId::new(id).with_context(|| format!("{id:?}"));
            block_on(unlink(gateway, other.or_exit(ExitReason::Configuration)?))
        }
    }
}

/// Warns that accepting a link code gives away the private key, and fails unless the user agrees.
fn confirm_key_transfer(is_confirmed: bool) -> anyhow::Result<()> {
    print_stderr(format_args!(
        "warning: linking sends this device's private decryption key to the device that created \
         the code. That device can then read your messages, and keeps the key after you unlink \
         it. Never accept a code from another person."
    ));
    if is_confirmed {
        return Ok(());
    }
    anyhow::ensure!(
        io::stdin().is_terminal(),
        "cannot ask for confirmation without a terminal. If you created the code, pass --yes."
    );
    print_stderr(format_args!("Did you create this code on your own device? [y/N]"));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).context("cannot read the answer")?;
    let has_agreed = matches!(answer.trim().to_lowercase().as_str(), "y" | "yes");
    anyhow::ensure!(has_agreed, "linking was canceled, and the key was not sent");
    Ok(())
}

async fn offer_link(gateway: &GatewayArgs) -> Result<(), ExitError> {
    let mut session = DeviceSession::open(gateway).await?;
    let (key, own_key) =
        (session.key.clone(), DeviceEncryptionKey::new(session.device.clone(), &session.key));
    let offer = async |client: &Client| client.offer_link(&key, &own_key).await;
    let code = call_with_retry(&mut session, REQUEST_TIMEOUT, offer).await?;
    print_stderr(format_args!(
        "warning: the device that uses this code gets this device's private decryption key. Never \
         show the code to another person."
    ));
    match gateway.output {
        OutputFormat::Text => {
            outln!("{code}");
            if let Ok(qr_code) = QrCode::encode_text(&code.to_string(), QrCodeEcc::Low) {
                outln!("\n{}", render_qr_code(&qr_code));
            }
            outln!(
                "Pass this code to `heliograph link accept` on the other device within 10 minutes."
            );
        }
        OutputFormat::Json => print_json(&CodeOutput { code: code.to_string() }),
    }
    let deadline = Instant::now() + CODE_TTL;
    while Instant::now() < deadline {
        let poll = async |client: &Client| client.poll_link(&code).await;
        if let Some(peer_key) = call_with_retry(&mut session, REQUEST_TIMEOUT, poll).await? {
            return save_link(gateway, &session, &peer_key);
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(anyhow::anyhow!("the link code expired before another device used it"))
        .or_exit(ExitReason::Remote)
}

async fn accept_link(gateway: &GatewayArgs, code: LinkCode) -> Result<(), ExitError> {
    let mut session = DeviceSession::open(gateway).await?;
    let (key, own_key) =
        (session.key.clone(), DeviceEncryptionKey::new(session.device.clone(), &session.key));
    let accept = async |client: &Client| client.accept_link(&key, &own_key, &code).await;
    let peer_key = call_with_retry(&mut session, REQUEST_TIMEOUT, accept).await?;
    let peer_key = peer_key.context(
        "the devices are linked, but the other device did not provide a valid decryption key",
    );
    save_link(gateway, &session, &peer_key.or_exit(ExitReason::Remote)?)
}

/// Saves the decryption key of the device that was just linked with this device, and prints a
/// confirmation.
fn save_link(
    gateway: &GatewayArgs,
    session: &DeviceSession,
    peer_key: &DeviceEncryptionKey,
) -> Result<(), ExitError> {
    let device = peer_key.contact().device;
    let path = linked_key_path(&session.key_file, &device);
    let text = Zeroizing::new(hex::encode(peer_key.private()) + "\n");
    fs_util::write_atomic(&path, text.as_bytes(), FileMode::Private)
        .with_context(|| format!("cannot write {}", path.display()))
        .or_exit(ExitReason::Configuration)?;
    let id = device.as_str();
    let text =
        format!("linked with {id:?}: each device now receives copies of the other's messages");
    print_result(
        gateway.output,
        &DeviceOutput { device_id: &device, outcome: Some("linked") },
        text,
    );
    Ok(())
}

async fn list(gateway: &GatewayArgs) -> Result<(), ExitError> {
    let mut session = DeviceSession::open(gateway).await?;
    for device in
        call_with_retry(&mut session, REQUEST_TIMEOUT, async |client| client.linked_devices().await)
            .await?
    {
        let output = DeviceOutput { device_id: &device, outcome: None };
        print_result(gateway.output, &output, device.as_str().escape_debug());
    }
    Ok(())
}

async fn unlink(gateway: &GatewayArgs, other: DeviceId) -> Result<(), ExitError> {
    let mut session = DeviceSession::open(gateway).await?;
    call_with_retry(&mut session, REQUEST_TIMEOUT, async |client| client.unlink(&other).await)
        .await?;
    print_done(gateway.output, "unlinked the devices");
    Ok(())
}
