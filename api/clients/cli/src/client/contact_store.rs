//! The local files that hold the keys of contacts.
//!
//! Each contact is a `*.contact` file next to the device key. The file holds a contact link, which
//! users exchange outside the relay. The device's own contact is stored there too, so that it can
//! be copied to other devices.

use std::{
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail};
use heliograph_client::{Contact, ContactLink, EnvelopeStore};
use heliograph_cluster_api::model::DeviceId;

use crate::{
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util::{self, FileMode},
};

/// The file name extension of contact files.
const EXTENSION: &str = "contact";

/// The local files in which a device keeps the ids and public keys of other devices (its contacts).
#[derive(Debug, Clone)]
pub struct ContactStore {
    /// The directory of the key file.
    pub dir: PathBuf,
    /// The path of the device's own contact file.
    own_path: PathBuf,
    /// The directory of the device's group store.
    pub groups_dir: PathBuf,
    pub(super) envelopes: EnvelopeStore,
}

impl ContactStore {
    /// Returns the store of contacts (other devices' ids and public keys) in the directory that
    /// contains `key_file`.
    pub(super) fn for_key_file(key_file: &Path) -> anyhow::Result<Self> {
        let own_path = key_file.with_extension(EXTENSION);
        if own_path == key_file {
            bail!(
                "{}: the .{EXTENSION} extension is reserved for contacts; choose another name \
                 for the key file",
                own_path.display()
            );
        }
        let dir = key_file.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or(Path::new(".")).to_owned();
        let groups_dir = key_file.with_added_extension("groups");
        Ok(Self { dir, own_path, groups_dir, envelopes: EnvelopeStore::new(key_file) })
    }

    /// Returns the link in the device's own contact file, if that file is valid.
    pub(super) fn own(&self) -> Option<ContactLink> {
        read_contact(&self.own_path).ok().flatten()
    }

    /// Writes the device's own contact file, unless that file holds another device's contact.
    pub(super) fn save_own(&self, link: &ContactLink) {
        let should_write = match read_contact(&self.own_path) {
            Ok(Some(existing)) => {
                existing.contact.device == link.contact.device && existing != *link
            }
            Ok(None) => true,
            Err(_) => false,
        };
        // A link that is refused as a contact would make the whole directory unreadable.
        if should_write && link.to_string().parse::<ContactLink>().is_ok() {
            // Ignore write errors, because `contact show` can print the contact without the file.
            let _ = fs_util::write(&self.own_path, format!("{link}\n"), FileMode::Public);
        }
    }

    /// Returns all contacts and their file paths, sorted by device id.
    pub(super) fn list(&self) -> anyhow::Result<Vec<(PathBuf, ContactLink)>> {
        let list_paths = || -> io::Result<Vec<PathBuf>> {
            fs::read_dir(&self.dir)?.map(|entry| entry.map(|entry| entry.path())).collect()
        };
        let paths = list_paths().with_context(|| format!("cannot read {}", self.dir.display()))?;
        let mut contacts = Vec::new();
        for path in paths.into_iter().filter(|path| path.extension() == Some(OsStr::new(EXTENSION)))
        {
            contacts.extend(read_contact(&path)?.map(|contact| (path, contact)));
        }
        contacts.sort_by(|(_, a), (_, b)| a.contact.device.cmp(&b.contact.device));
        Ok(contacts)
    }

    /// Returns the contact for `device`, if one is stored.
    ///
    /// # Errors
    /// Fails if a contact file cannot be read, or if two files have different keys for `device`.
    pub(super) fn find(&self, device: &DeviceId) -> anyhow::Result<Option<Contact>> {
        Ok(self.find_file(device)?.map(|(_, contact)| contact))
    }

    fn find_file(&self, device: &DeviceId) -> anyhow::Result<Option<(PathBuf, Contact)>> {
        let mut found: Option<(PathBuf, Contact)> = None;
        for (path, ContactLink { contact, .. }) in
            self.list()?.into_iter().filter(|(_, link)| link.contact.device == *device)
        {
            if let Some((other, existing)) = &found
                && *existing != contact
            {
                bail!(
                    "{} and {} contain different keys for {:?}: ask the device's owner which \
                     key is correct, and delete the other file",
                    other.display(),
                    path.display(),
                    device.as_str()
                );
            }
            found = Some((path, contact));
        }
        Ok(found)
    }

    /// Saves another device's id and public key in a file. Fails if a different key is already
    /// saved for that device.
    pub(super) fn add(&self, link: &ContactLink) -> anyhow::Result<()> {
        let contact = &link.contact;
        if let Some((file, existing)) = self.find_file(&contact.device)? {
            if existing == *contact {
                return Ok(());
            }
            bail!(
                "{} contains a different key for {:?}: if the owner confirms that the key has \
                 changed, delete that file and add the contact again",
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
            match fs_util::create_new(&path, format!("{link}\n").as_bytes(), FileMode::Public) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                result => {
                    return result.with_context(|| format!("cannot write {}", path.display()));
                }
            }
        }
        unreachable!("an unused file name is found before the counter overflows")
    }
}

/// Reads a contact file. Returns `None` if the file does not exist.
fn read_contact(path: &Path) -> anyhow::Result<Option<ContactLink>> {
    let text =
        fs_util::if_exists(fs::read_to_string(path)).with_context(fs_util::cannot_read(path))?;
    text.map(|text| text.parse()).transpose().with_context(|| path.display().to_string())
}

/// Parses an argument that is a contact link, or the path of a file that contains a link.
pub(super) fn parse_link_argument(argument: &str) -> Result<ContactLink, ExitError> {
    match read_contact(Path::new(argument)) {
        Ok(Some(link)) => Ok(link),
        _ => argument.parse::<ContactLink>().or_exit(ExitReason::Configuration),
    }
}

#[cfg(test)]
mod tests {
    use heliograph_client::{
        DeviceEncryptionKey, DeviceKey, Endpoint, EnvelopeKind, Inbox, Incoming, ReceivedMessage,
        RelayUrl,
    };
    use serde_json::json;

    use super::*;

    fn contact(name: &str, key: u8) -> ContactLink {
        let device = DeviceId::new(name).unwrap();
        let relay = RelayUrl::of(&Endpoint::parse("https://relay.example").unwrap()).unwrap();
        ContactLink { contact: Contact { device, key: [key; 32], signing_key: [9; 32] }, relay }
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
                Some(contact(name, 2).contact)
            );
        }
        assert_eq!(contacts.list().unwrap().len(), 5);
        assert!(
            contacts
                .add(&contact("bob", 3))
                .unwrap_err()
                .to_string()
                .contains("a different key for")
        );
        fs::write(dir.path().join("forged.contact"), contact("bob", 3).to_string()).unwrap();
        let error = contacts.find(&DeviceId::new("bob").unwrap()).unwrap_err().to_string();
        assert!(error.contains("forged.contact") && error.contains("different keys"), "{error}");
    }

    #[test]
    fn acknowledgment_does_not_affect_another_device_in_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let key = |name: &str, secret: u8| {
            let key = DeviceKey::from_secret(&[secret; 32]);
            DeviceEncryptionKey::new(DeviceId::new(name).unwrap(), &key)
        };
        let alice = key("alice", 1);
        for (name, secret) in [("bob", 2), ("carol", 3)] {
            let recipient = key(name, secret);
            let json = json!({
                "message_id": "m1", "sender_id": "alice", "recipient_id": name, "content": "aGk=",
                "priority": "high", "timestamp": 1, "seq": 7,
            });
            let mut entry: ReceivedMessage = serde_json::from_value(json).unwrap();
            let envelope =
                alice.encrypt(&recipient.contact(), EnvelopeKind::Message, "m1", 9, b"hi");
            entry.content = envelope.unwrap().into();
            let key_file = dir.path().join(format!("{name}.key"));
            let mut inbox = Inbox::new(ContactStore::for_key_file(&key_file).unwrap().envelopes);
            let incoming = inbox.open(&recipient, &entry, Some(&alice.contact())).unwrap();
            let Incoming::Authenticated(item) = incoming else { panic!("{name}: {incoming:?}") };
            inbox.record(&[item]).unwrap();
            assert_eq!(inbox.open(&recipient, &entry, None).unwrap(), Incoming::Replay);
        }
    }

    #[test]
    fn announcement_is_not_shared_with_another_device_in_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let [bob, carol] = ["bob.key", "carol.key"]
            .map(|name| ContactStore::for_key_file(&dir.path().join(name)).unwrap().envelopes);
        let file = serde_json::from_value(json!({"file_id": "f", "size": 1})).unwrap();
        let name = bob.save_file_entry(&DeviceId::new("alice").unwrap(), &file, 0).unwrap();
        assert!(bob.file_entry(&name).unwrap().is_some());
        assert!(carol.file_entry(&name).unwrap().is_none());
    }

    #[test]
    fn save_own_does_not_overwrite_other_contact() {
        let dir = tempfile::tempdir().unwrap();
        let (file, bob) = (dir.path().join("device.contact"), contact("bob", 2));
        fs::write(&file, bob.to_string()).unwrap();
        let contacts = ContactStore::for_key_file(&dir.path().join("device.key")).unwrap();
        contacts.save_own(&contact("alice", 1));
        assert_eq!(contacts.find(&bob.contact.device).unwrap(), Some(bob.contact));
        assert!(
            ContactStore::for_key_file(&file).is_err(),
            "a key file with the contact extension should be rejected"
        );
    }
}
