//! `heliograph contact`, and whom a device can seal for: files `*.contact` beside its key, each with a link that somebody
//! passed on by other means than the relay. Its own is among them, for others to take.

use std::{
    ffi::OsStr,
    fs, io,
    io::IsTerminal as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use heliograph_client::{Client, ClientError, Contact, DeviceEncryptionKey, DeviceKey};
use heliograph_cluster_api::{ContactState, model::DeviceId};
use qrcodegen::{QrCode, QrCodeEcc};
use serde_json::json;

use super::{
    args::{ContactArgs, ContactCommand, GatewayArgs, LocalDeviceArgs},
    block_on, link,
    session::{DeviceSession, call_with_retry},
};
use crate::{
    cli::console::{OutputFormat, outln, print_done},
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util::{self, FileMode},
};

/// What names of these files end with.
const EXTENSION: &str = "contact";
/// How long the gateway may take to know something.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Whom a device knows.
#[derive(Debug, Clone)]
pub(super) struct ContactStore {
    dir: PathBuf,
    /// The device's own.
    own_path: PathBuf,
    key_file: PathBuf,
}

impl ContactStore {
    /// Those beside a key file.
    pub(super) fn for_key_file(key_file: &Path) -> anyhow::Result<Self> {
        let own_path = key_file.with_extension(EXTENSION);
        if own_path == key_file {
            bail!(
                "{}: names that end with .{EXTENSION} are for contacts; call the key otherwise",
                own_path.display()
            );
        }
        let dir = key_file.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or(Path::new(".")).to_owned();
        Ok(Self { dir, own_path, key_file: key_file.to_owned() })
    }

    /// What opens copies of messages that were for a linked device.
    pub(super) fn linked_device_key(
        &self,
        device: &DeviceId,
    ) -> Result<DeviceEncryptionKey, String> {
        link::load_linked_key(&self.key_file, device)
    }

    /// Notes how the device itself is written to, where no other's contact is.
    pub(super) fn save_own(&self, contact: &Contact) {
        let should_write = match read_contact(&self.own_path) {
            Ok(Some(existing)) => existing.device == contact.device && existing != *contact,
            Ok(None) => true,
            Err(_) => false,
        };
        if should_write {
            // Where nothing can be written, `contact show` still tells it.
            let _ = fs_util::write_atomic(
                &self.own_path,
                format!("{contact}\n").as_bytes(),
                FileMode::Public,
            );
        }
    }

    /// All of them, with their files, by name.
    fn list(&self) -> anyhow::Result<Vec<(PathBuf, Contact)>> {
        let list_paths = || -> io::Result<Vec<PathBuf>> {
            fs::read_dir(&self.dir)?.map(|entry| entry.map(|entry| entry.path())).collect()
        };
        let paths = list_paths().with_context(|| format!("cannot read {}", self.dir.display()))?;
        let mut contacts = Vec::new();
        for path in paths.into_iter().filter(|path| path.extension() == Some(OsStr::new(EXTENSION)))
        {
            contacts.extend(read_contact(&path)?.map(|contact| (path, contact)));
        }
        contacts.sort_by(|(_, a), (_, b)| a.device.cmp(&b.device));
        Ok(contacts)
    }

    /// The one of this name.
    ///
    /// # Errors
    /// Where files cannot be read, or name different keys for it.
    pub(super) fn find(&self, device: &DeviceId) -> anyhow::Result<Option<Contact>> {
        Ok(self.find_file(device)?.map(|(_, contact)| contact))
    }

    fn find_file(&self, device: &DeviceId) -> anyhow::Result<Option<(PathBuf, Contact)>> {
        let mut found: Option<(PathBuf, Contact)> = None;
        for (path, contact) in
            self.list()?.into_iter().filter(|(_, contact)| contact.device == *device)
        {
            if let Some((other, existing)) = &found
                && existing.key != contact.key
            {
                bail!(
                    "{} and {} name different keys of {:?}: ask them which is theirs, and remove the other",
                    other.display(),
                    path.display(),
                    device.as_str()
                );
            }
            found = Some((path, contact));
        }
        Ok(found)
    }

    fn add(&self, contact: &Contact) -> anyhow::Result<()> {
        if let Some((file, existing)) = self.find_file(&contact.device)? {
            if existing == *contact {
                return Ok(());
            }
            bail!(
                "{} names another key of {:?}: if they say that they have a new phone, remove that file and add this one",
                file.display(),
                contact.device.as_str()
            );
        }
        let is_safe = |character: char| character.is_alphanumeric() || "-_+.".contains(character);
        let name: String =
            contact.device.as_str().chars().map(|c| if is_safe(c) { c } else { '_' }).collect();
        let name = match name.trim_start_matches('.') {
            "" => "_",
            name => name,
        };
        for number in 0.. {
            let number = if number == 0 { String::new() } else { format!("-{number}") };
            let path = self.dir.join(format!("{name}{number}.{EXTENSION}"));
            match fs_util::create_new(&path, format!("{contact}\n").as_bytes(), FileMode::Public) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                result => {
                    result.with_context(|| format!("cannot write {}", path.display()))?;
                    return Ok(());
                }
            }
        }
        unreachable!("some number is free")
    }
}

/// The contact in a file; `None` where that has gone.
fn read_contact(path: &Path) -> anyhow::Result<Option<Contact>> {
    match fs::read_to_string(path) {
        Ok(text) => text.parse().map(Some).with_context(|| path.display().to_string()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// The key that a device seals with, and whom it knows.
pub(super) fn open(
    device: &DeviceId,
    key: &DeviceKey,
    key_file: &Path,
) -> Result<(DeviceEncryptionKey, ContactStore), ExitError> {
    let encryption_key = DeviceEncryptionKey::new(device.clone(), key);
    let contacts = ContactStore::for_key_file(key_file).or_exit(ExitReason::Configuration)?;
    Ok((encryption_key, contacts))
}

/// Runs the command.
pub(crate) fn run(args: &ContactArgs) -> Result<(), ExitError> {
    match &args.command {
        ContactCommand::Show { who: device_args } => {
            let (encryption_key, contacts) = open_local(device_args)?;
            contacts.save_own(&encryption_key.contact());
            print_contact(&encryption_key.contact(), device_args.output);
        }
        ContactCommand::Add { who: device_args, contact } => {
            let (_, contacts) = open_local(device_args)?;
            let link = match read_contact(Path::new(contact)) {
                Ok(Some(contact)) => Ok(contact),
                _ => contact.parse().map_err(anyhow::Error::from),
            };
            let contact: Contact = link.or_exit(ExitReason::Configuration)?;
            contacts.add(&contact).or_exit(ExitReason::Configuration)?;
            match device_args.output {
                OutputFormat::Text => {
                    outln!("{:?} is known: what you send them is sealed", contact.device.as_str());
                }
                OutputFormat::Json => outln!("{}", to_json(&contact)),
            }
        }
        ContactCommand::List { who: device_args } => {
            let (_, contacts) = open_local(device_args)?;
            for (_, contact) in contacts.list().or_exit(ExitReason::Configuration)? {
                match device_args.output {
                    OutputFormat::Text => outln!("{contact}"),
                    OutputFormat::Json => outln!("{}", to_json(&contact)),
                }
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
        ContactCommand::Forget { gateway, id } => return set_contact_state(gateway, id, None),
    }
    Ok(())
}

/// Says something of another device.
fn set_contact_state(
    gateway: &GatewayArgs,
    id: &str,
    state: Option<ContactState>,
) -> Result<(), ExitError> {
    let other =
        DeviceId::new(id).with_context(|| format!("{id:?}")).or_exit(ExitReason::Configuration)?;
    send_update(gateway, async |client| client.set_contact(&other, state).await)
}

/// Tells the gateway.
fn send_update(
    gateway: &GatewayArgs,
    request: impl AsyncFn(&Client) -> Result<(), ClientError>,
) -> Result<(), ExitError> {
    block_on(async {
        let mut session = DeviceSession::open(gateway).await?;
        call_with_retry(&mut session, REQUEST_TIMEOUT, request).await?;
        print_done(gateway.output, "all nodes go by it");
        Ok(())
    })
}

fn open_local(
    device_args: &LocalDeviceArgs,
) -> Result<(DeviceEncryptionKey, ContactStore), ExitError> {
    let (device, key) = (device_args.device.id()?, device_args.device.load_key()?);
    open(&device, &key, &device_args.device.key_file)
}

fn to_json(contact: &Contact) -> serde_json::Value {
    json!({ "device_id": contact.device.as_str(), "contact": contact.to_string() })
}

fn print_contact(contact: &Contact, output: OutputFormat) {
    if output == OutputFormat::Json {
        outln!("{}", to_json(contact));
        return;
    }
    outln!("{contact}");
    if io::stdout().is_terminal()
        && let Ok(code) = QrCode::encode_text(&contact.to_string(), QrCodeEcc::Low)
    {
        outln!("\n{}", render_qr_code(&code));
        outln!(
            "Pass it on by hand, or where you know that it is you: who changes it on its way reads along."
        );
    }
}

/// A QR code of half blocks, dark on light whatever the terminal's colours are.
pub(super) fn render_qr_code(code: &QrCode) -> String {
    /// Modules around it that stay light.
    const QUIET_ZONE: i32 = 2;
    let range = || -QUIET_ZONE..code.size() + QUIET_ZONE;
    let mut text = String::new();
    for y in range().step_by(2) {
        text.push_str("\u{1b}[30;107m");
        for x in range() {
            text.push(match (code.get_module(x, y), code.get_module(x, y + 1)) {
                (true, true) => '█',
                (true, false) => '▀',
                (false, true) => '▄',
                (false, false) => ' ',
            });
        }
        text.push_str("\u{1b}[0m\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contact(name: &str, key: u8) -> Contact {
        Contact { device: DeviceId::new(name).unwrap(), key: [key; 32] }
    }

    #[test]
    fn contacts_are_found_by_id_and_conflicting_keys_fail() {
        let dir = tempfile::tempdir().unwrap();
        let key_file = dir.path().join("alice.key");
        let contacts = ContactStore::for_key_file(&key_file).unwrap();
        contacts.save_own(&contact("alice", 1));
        assert_eq!(
            read_contact(&dir.path().join("alice.contact")).unwrap(),
            Some(contact("alice", 1))
        );
        for name in ["bob", "../bob", "b/ob", "..."] {
            contacts.add(&contact(name, 2)).unwrap();
            contacts.add(&contact(name, 2)).unwrap();
            assert_eq!(
                contacts.find(&DeviceId::new(name).unwrap()).unwrap(),
                Some(contact(name, 2))
            );
        }
        assert_eq!(contacts.list().unwrap().len(), 5);
        assert!(
            contacts.add(&contact("bob", 3)).unwrap_err().to_string().contains("another key of")
        );
        fs::write(dir.path().join("forged.contact"), contact("bob", 3).to_string()).unwrap();
        let error = contacts.find(&DeviceId::new("bob").unwrap()).unwrap_err().to_string();
        assert!(error.contains("forged.contact") && error.contains("different keys"), "{error}");
    }

    #[test]
    fn save_own_does_not_overwrite_other_contact() {
        let dir = tempfile::tempdir().unwrap();
        let (file, bob) = (dir.path().join("device.contact"), contact("bob", 2));
        fs::write(&file, bob.to_string()).unwrap();
        let contacts = ContactStore::for_key_file(&dir.path().join("device.key")).unwrap();
        contacts.save_own(&contact("alice", 1));
        assert_eq!(contacts.find(&bob.device).unwrap(), Some(bob));
        assert!(ContactStore::for_key_file(&file).is_err(), "it is no key");
    }
}
