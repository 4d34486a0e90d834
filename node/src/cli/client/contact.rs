//! `heliograph contact`: manages a device's contacts and allowed senders.

use std::{
    io::{self, IsTerminal as _},
    path::Path,
    time::Duration,
};

use anyhow::Context as _;
use heliograph_client::{Client, ClientError, Contact, DeviceEncryptionKey};
use heliograph_cluster_api::{ContactState, model::DeviceId};
use qrcodegen::{QrCode, QrCodeEcc};
use serde::Serialize;

use super::{
    args::{ContactArgs, ContactCommand, GatewayArgs, LocalDeviceArgs},
    contact_store::{self, ContactStore, read_contact},
    session::{DeviceSession, call_with_retry},
    target::LocalDevice,
};
use crate::{
    cli::{
        console::{OutputFormat, outln, print_done, print_result, render_qr_code},
        runtime::block_on,
    },
    exit::{ExitError, ExitReason, OrExit as _},
};

/// Maximum time for a request to the cluster, including retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `heliograph contact`.
pub(crate) fn run(args: &ContactArgs) -> Result<(), ExitError> {
    match &args.command {
        ContactCommand::Show { local: device_args } => {
            let (encryption_key, contacts) = open_local(device_args)?;
            contacts.save_own(&encryption_key.contact());
            print_contact(&encryption_key.contact(), device_args.output);
        }
        ContactCommand::Add { local: device_args, contact } => {
            let (_, contacts) = open_local(device_args)?;
            let link = match read_contact(Path::new(contact)) {
                Ok(Some(contact)) => Ok(contact),
                _ => contact.parse().map_err(anyhow::Error::from),
            };
            let contact: Contact = link.or_exit(ExitReason::Configuration)?;
            contacts.add(&contact).or_exit(ExitReason::Configuration)?;
            let id = contact.device.as_str();
            let text = format!("added contact {id:?}: you can now send it encrypted messages");
            print_result(device_args.output, &ContactOutput::new(&contact), text);
        }
        ContactCommand::List { local: device_args } => {
            let (_, contacts) = open_local(device_args)?;
            for (_, contact) in contacts.list().or_exit(ExitReason::Configuration)? {
                print_result(device_args.output, &ContactOutput::new(&contact), &contact);
            }
        }
        ContactCommand::Policy { gateway, accept } => {
            let policy = (*accept).into();
            return send_update(gateway, async |client| client.set_contact_policy(policy).await);
        }
        ContactCommand::Approve { gateway, id } => {
            return set_contact_state(gateway, id, Some(ContactState::Approved));
        }
        ContactCommand::Block { gateway, id } => {
            return set_contact_state(gateway, id, Some(ContactState::Blocked));
        }
        ContactCommand::Reset { gateway, id } => return set_contact_state(gateway, id, None),
    }
    Ok(())
}

/// Approves or blocks the device `id` as a sender. If `state` is `None`, removes the earlier
/// approval or block.
fn set_contact_state(
    gateway: &GatewayArgs,
    id: &str,
    state: Option<ContactState>,
) -> Result<(), ExitError> {
    let other =
        DeviceId::new(id).with_context(|| format!("{id:?}")).or_exit(ExitReason::Configuration)?;
    send_update(gateway, async |client| client.set_contact(&other, state).await)
}

/// Sends `request`, which changes the senders that the device accepts messages from. Then prints a
/// confirmation.
fn send_update(
    gateway: &GatewayArgs,
    request: impl AsyncFn(&Client) -> Result<(), ClientError>,
) -> Result<(), ExitError> {
    block_on(async {
        let mut session = DeviceSession::open(gateway).await?;
        call_with_retry(&mut session, REQUEST_TIMEOUT, request).await?;
        print_done(gateway.output, "updated the allowed senders");
        Ok(())
    })
}

fn open_local(
    device_args: &LocalDeviceArgs,
) -> Result<(DeviceEncryptionKey, ContactStore), ExitError> {
    let device = LocalDevice::from_args(&device_args.device).or_exit(ExitReason::Configuration)?;
    let key = device.load_key().or_exit(ExitReason::Configuration)?;
    contact_store::open(&device.id, &key, &device.key_file)
}

/// The JSON output for a contact.
#[derive(Serialize)]
struct ContactOutput<'a> {
    device_id: &'a str,
    contact: String,
}

impl<'a> ContactOutput<'a> {
    fn new(contact: &'a Contact) -> Self {
        Self { device_id: contact.device.as_str(), contact: contact.to_string() }
    }
}

fn print_contact(contact: &Contact, output: OutputFormat) {
    print_result(output, &ContactOutput::new(contact), contact);
    if output == OutputFormat::Text
        && io::stdout().is_terminal()
        && let Ok(code) = QrCode::encode_text(&contact.to_string(), QrCodeEcc::Low)
    {
        outln!("\n{}", render_qr_code(&code));
        outln!(
            "Share this contact in person or over a trusted channel. An attacker who replaces \
             it in transit can read the messages sent to you."
        );
    }
}
