//! `heliograph link`: several devices of one person. What opens the copies that come from another one lies beside the
//! device's key, in a file for each.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use heliograph_client::{Client, DeviceEncryptionKey, LinkCode};
use heliograph_cluster_api::model::DeviceId;
use qrcodegen::{QrCode, QrCodeEcc};
use serde_json::json;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use super::{
    args::GatewayArgs,
    block_on,
    contact::render_qr_code,
    session::{DeviceSession, call_with_retry},
};
use crate::{
    cli::console::{OutputFormat, outln, print_done},
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util::{self, FileMode},
};

/// How long the gateway may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a code counts.
const CODE_TTL: Duration = Duration::from_secs(10 * 60);
/// How often it is asked whether somebody has read it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `link`.
#[derive(Debug, Args)]
#[command(
    after_help = "Each of the two devices gets a copy of every message that the other one gets from then on, and opens it: \
    they give each other what messages are sealed with, unseen by the relay. Who has had that keeps it: after a link \
    with a device that is not yours any more make a new key (`heliograph recovery`)."
)]
pub(crate) struct LinkArgs {
    /// What to do.
    #[command(subcommand)]
    command: LinkCommand,
}

/// What to do.
#[derive(Debug, Subcommand)]
enum LinkCommand {
    /// Print a code for the other device, and wait until it has read it
    Show {
        /// Which device, at which gateway.
        #[command(flatten)]
        gateway: GatewayArgs,
    },
    /// Read the code that the other device shows
    Read {
        /// Which device, at which gateway.
        #[command(flatten)]
        gateway: GatewayArgs,
        /// What `link show` printed
        #[arg(value_name = "CODE")]
        code: String,
    },
    /// Print the devices that are linked with this one
    List {
        /// Which device, at which gateway.
        #[command(flatten)]
        gateway: GatewayArgs,
    },
    /// End a link, for both
    End {
        /// Which device, at which gateway.
        #[command(flatten)]
        gateway: GatewayArgs,
        /// The other device
        #[arg(value_name = "ID")]
        id: String,
    },
}

/// Runs the command.
pub(crate) fn run(args: &LinkArgs) -> Result<(), ExitError> {
    match &args.command {
        LinkCommand::Show { gateway } => block_on(offer_link(gateway)),
        LinkCommand::Read { gateway, code } => {
            let code = code.parse::<LinkCode>().or_exit(ExitReason::Configuration)?;
            block_on(accept_link(gateway, code))
        }
        LinkCommand::List { gateway } => block_on(list(gateway)),
        LinkCommand::End { gateway, id } => {
            let other = DeviceId::new(id).with_context(|| format!("{id:?}"));
            block_on(unlink(gateway, other.or_exit(ExitReason::Configuration)?))
        }
    }
}

async fn offer_link(gateway: &GatewayArgs) -> Result<(), ExitError> {
    let mut session = DeviceSession::open(gateway).await?;
    let (key, own_key) =
        (session.key.clone(), DeviceEncryptionKey::new(session.device.clone(), &session.key));
    let offer = async |client: &Client| client.offer_link(&key, &own_key).await;
    let code = call_with_retry(&mut session, REQUEST_TIMEOUT, offer).await?;
    match gateway.output {
        OutputFormat::Text => {
            outln!("{code}");
            if let Ok(qr_code) = QrCode::encode_text(&code.to_string(), QrCodeEcc::Low) {
                outln!("\n{}", render_qr_code(&qr_code));
            }
            outln!("Read it with `heliograph link read` on the other device, within ten minutes.");
        }
        OutputFormat::Json => outln!("{}", json!({ "code": code.to_string() })),
    }
    let deadline = Instant::now() + CODE_TTL;
    while Instant::now() < deadline {
        let poll = async |client: &Client| client.poll_link(&code).await;
        if let Some(peer_key) = call_with_retry(&mut session, REQUEST_TIMEOUT, poll).await? {
            return save_link(gateway, &peer_key);
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(anyhow::anyhow!("nobody has read the code in time")).or_exit(ExitReason::Remote)
}

async fn accept_link(gateway: &GatewayArgs, code: LinkCode) -> Result<(), ExitError> {
    let mut session = DeviceSession::open(gateway).await?;
    let (key, own_key) =
        (session.key.clone(), DeviceEncryptionKey::new(session.device.clone(), &session.key));
    let accept = async |client: &Client| client.accept_link(&key, &own_key, &code).await;
    let peer_key = call_with_retry(&mut session, REQUEST_TIMEOUT, accept).await?;
    let peer_key =
        peer_key.context("the devices are linked, and the other one gave no key that fits");
    save_link(gateway, &peer_key.or_exit(ExitReason::Remote)?)
}

/// Keeps what opens the other device's messages, and says so.
fn save_link(gateway: &GatewayArgs, peer_key: &DeviceEncryptionKey) -> Result<(), ExitError> {
    let device = peer_key.contact().device;
    let path = linked_key_path(&gateway.device.key_file, &device);
    let text = Zeroizing::new(hex::encode(peer_key.private()) + "\n");
    fs_util::write_atomic(&path, text.as_bytes(), FileMode::Private)
        .with_context(|| format!("cannot write {}", path.display()))
        .or_exit(ExitReason::Configuration)?;
    match gateway.output {
        OutputFormat::Text => {
            outln!(
                "linked with {:?}: each gets a copy of what the other one gets",
                device.as_str()
            );
        }
        OutputFormat::Json => {
            outln!("{}", json!({ "device_id": device.as_str(), "outcome": "linked" }))
        }
    }
    Ok(())
}

async fn list(gateway: &GatewayArgs) -> Result<(), ExitError> {
    let mut session = DeviceSession::open(gateway).await?;
    for device in
        call_with_retry(&mut session, REQUEST_TIMEOUT, async |client| client.linked_devices().await)
            .await?
    {
        match gateway.output {
            OutputFormat::Text => outln!("{}", device.as_str().escape_debug()),
            OutputFormat::Json => outln!("{}", json!({ "device_id": device.as_str() })),
        }
    }
    Ok(())
}

async fn unlink(gateway: &GatewayArgs, other: DeviceId) -> Result<(), ExitError> {
    let mut session = DeviceSession::open(gateway).await?;
    call_with_retry(&mut session, REQUEST_TIMEOUT, async |client| client.unlink(&other).await)
        .await?;
    print_done(gateway.output, "no copies go between the two any more");
    Ok(())
}

/// Where the key of a linked device is.
fn linked_key_path(key_file: &Path, device: &DeviceId) -> PathBuf {
    let name = blake3::hash(device.as_str().as_bytes()).to_hex();
    key_file.with_extension(format!("{}.linked", &name[..16]))
}

/// What opens copies of the messages of a linked device.
pub(super) fn load_linked_key(
    key_file: &Path,
    device: &DeviceId,
) -> Result<DeviceEncryptionKey, String> {
    let path = linked_key_path(key_file, device);
    let text = match fs::read_to_string(&path).map(Zeroizing::new) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err("it was for a device whose key this one has not: link them again".into());
        }
        Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
    };
    let mut private = Zeroizing::new([0; 32]);
    let decoded = hex::decode_to_slice(text.trim(), private.as_mut()).ok();
    let key =
        decoded.and_then(|()| DeviceEncryptionKey::from_private(device.clone(), &private).ok());
    key.ok_or_else(|| format!("{} holds no key", path.display()))
}
