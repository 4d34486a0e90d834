//! The state that all groups of a device share: its identity, its key packages, its contacts and
//! the other devices of its user.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    bytes::Bytes,
    error::Error,
    host::Host,
    identity::{DeviceKey, Identity, Link, Revocation},
    key_packages::{KeyPackages, LOW_STOCK, Restock},
    record::RecordCodec,
    relay::{ListedDevice, Relay},
};

pub(crate) const RECORD_NAME: &str = "device";
/// Other users choose how many devices they revoke, so only their latest revocations are kept.
const MAX_REVOCATIONS_PER_USER: usize = 64;
/// The limit for all users together. A revocation takes about 150 bytes.
const MAX_REVOCATIONS: usize = 4096;

/// The relation between a member's key and this device's contacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Trust {
    /// The key matches a stored contact link, or belongs to this device's own user.
    Contact,
    /// The user is not a contact. Another member vouches for the key.
    Introduced,
    /// The key differs from the stored contact link. This device sends nothing to the group.
    Conflict,
}

/// A device of this device's own user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DeviceInfo {
    /// The device id.
    pub id: String,
    /// Whether the device has taken up its certificate, so that it can be added to groups.
    pub is_active: bool,
}

/// An entry of the user's device list, which the relay stores as an opaque credential.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OwnDevice {
    #[serde(rename = "credential")]
    pub(crate) identity: Identity,
    #[serde(rename = "active")]
    pub(crate) is_active: bool,
}

#[derive(Serialize, Deserialize)]
struct Record {
    identity: Identity,
    /// The user whose certificate this device is waiting for.
    joining: Option<Link>,
    packages: KeyPackages,
    /// The verified entries of the user's device list.
    own_devices: Vec<OwnDevice>,
    /// Each revocation with the key of the user that issued it, oldest first.
    revocations: Vec<(Bytes, Revocation)>,
}

pub(crate) struct Device {
    pub(crate) key: DeviceKey,
    pub(crate) codec: RecordCodec,
    contacts: BTreeMap<String, Link>,
    record: Record,
    /// Whether the device list lacked this device when it was last read.
    pub(crate) is_unlisted: bool,
    is_dirty: bool,
}

impl Device {
    /// Loads the device from its record, or starts it as the first device of a new user.
    pub(crate) fn open(
        key: DeviceKey,
        link: Link,
        codec: RecordCodec,
        record: Option<&Bytes>,
    ) -> Result<Self, Error> {
        let record = match record {
            Some(record) => codec.decode(RECORD_NAME, record)?,
            None => Record {
                identity: Identity::first_device(link.clone()),
                joining: None,
                packages: KeyPackages::default(),
                own_devices: Vec::new(),
                revocations: Vec::new(),
            },
        };
        if record.identity.device() != link.id || *record.identity.key() != link.key {
            return Err(Error::StoreCorrupt);
        }
        Ok(Self {
            key,
            codec,
            contacts: BTreeMap::new(),
            record,
            is_unlisted: false,
            is_dirty: true,
        })
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.record.identity
    }

    pub(crate) fn id(&self) -> &str {
        self.record.identity.device()
    }

    pub(crate) fn user(&self) -> &Link {
        &self.record.identity.user
    }

    pub(crate) fn packages(&self) -> &KeyPackages {
        &self.record.packages
    }

    pub(crate) fn is_joining(&self) -> bool {
        self.record.joining.is_some()
    }

    /// Returns the other devices of this device's user.
    pub(crate) fn siblings(&self) -> impl Iterator<Item = &OwnDevice> {
        let devices = self.record.own_devices.iter();
        devices.filter(|own| own.identity.device() != self.id() && !self.is_revoked(&own.identity))
    }

    /// Replaces the contacts. Invalid links are ignored, so that one of them cannot stop all groups.
    pub(crate) fn set_contacts(&mut self, links: &[String]) {
        let links = links.iter().filter_map(|link| Link::parse(link));
        self.contacts = links.map(|link| (link.id.clone(), link)).collect();
    }

    pub(crate) fn contact(&self, user: &str) -> Option<&Link> {
        Some(self.user()).filter(|own| own.id == user).or_else(|| self.contacts.get(user))
    }

    pub(crate) fn trust(&self, user: &Link) -> Trust {
        match self.contact(&user.id) {
            None => Trust::Introduced,
            Some(contact) if contact.is_same(user) => Trust::Contact,
            Some(_) => Trust::Conflict,
        }
    }

    /// Returns the revocations that the devices of `user` have announced.
    pub(crate) fn revocations(&self, user: &Link) -> impl Iterator<Item = &Revocation> {
        let of_user = self.record.revocations.iter().filter(|(key, _)| *key == user.key);
        of_user.map(|(_, revocation)| revocation)
    }

    pub(crate) fn is_revoked(&self, identity: &Identity) -> bool {
        self.revocations(&identity.user).any(|revocation| revocation.covers(identity))
    }

    /// Remembers a revocation that a device of `user` has signed. The first one for a key stands.
    pub(crate) fn add_revocation(&mut self, user: &Link, revocation: Revocation) {
        let own_key = self.user().key.clone();
        let all = &mut self.record.revocations;
        if all.iter().any(|(key, known)| *key == user.key && known.key == revocation.key) {
            return;
        }
        let evicted = if all.iter().filter(|(key, _)| *key == user.key).count()
            >= MAX_REVOCATIONS_PER_USER
        {
            all.iter().position(|(key, _)| *key == user.key)
        } else {
            all.iter().position(|(key, _)| *key != own_key).filter(|_| all.len() >= MAX_REVOCATIONS)
        };
        evicted.map(|index| all.remove(index));
        all.push((user.key.clone(), revocation));
        self.is_dirty = true;
    }

    /// Revokes another device of this device's user.
    pub(crate) fn revoke(&mut self, removed: &Identity) {
        let remaining = self.siblings().map(|own| &own.identity).chain([self.identity()]);
        let remaining = remaining.filter(|identity| identity.key() != removed.key());
        let certified_by_removed = |identity: &Identity| {
            identity.chain().skip_while(|key| *key != removed.key()).nth(1).cloned()
        };
        let kept = remaining.filter_map(certified_by_removed).collect();
        self.add_revocation(&removed.user, Revocation { key: removed.key().clone(), kept });
    }

    pub(crate) fn consume_package(&mut self, reference: &Bytes) {
        self.is_dirty |= self.record.packages.consume(reference);
    }

    pub(crate) fn expire_packages(&mut self, now_ms: u64) {
        self.is_dirty |= self.record.packages.expire(now_ms);
    }

    pub(crate) fn start_joining(&mut self, user: Link) {
        self.record.joining = Some(user);
        self.is_dirty = true;
    }

    pub(crate) async fn save(&mut self, host: &mut impl Host) -> Result<(), Error> {
        if self.is_dirty {
            let record = self.codec.encode(RECORD_NAME, &self.record)?;
            host.write(RECORD_NAME.to_owned(), Some(record)).await?;
            self.is_dirty = false;
        }
        Ok(())
    }

    /// Publishes key packages if the relay has fewer than `minimum`, or if they are too old.
    pub(crate) async fn restock(
        &mut self,
        host: &mut impl Host,
        minimum: usize,
    ) -> Result<(), Error> {
        let stock = Relay(host).stock().await?;
        let signer = (&self.key, &self.record.identity);
        let Some(Restock { single_use, last_resort }) =
            self.record.packages.restock((&stock, minimum), signer, host.now_ms())?
        else {
            return Ok(());
        };
        self.is_dirty = true;
        self.save(host).await?;
        let is_rotation = last_resort.is_some();
        Relay(host).publish(single_use, last_resort).await?;
        if is_rotation {
            self.record.packages.rotated_at_ms = Some(host.now_ms());
            self.is_dirty = true;
        }
        self.save(host).await
    }

    /// Reads the user's device list, and takes up the certificate that this device is waiting for.
    pub(crate) async fn refresh_devices(&mut self, host: &mut impl Host) -> Result<(), Error> {
        let user = self.record.joining.as_ref().unwrap_or(self.user()).clone();
        let listed = Relay(host).devices(&user.id).await?;
        self.is_unlisted = listed.iter().all(|entry| entry.device != self.id());
        let devices: Vec<_> = listed.iter().filter_map(|entry| verify(entry, &user)).collect();
        let is_this_device = |own: &&OwnDevice| {
            own.identity.device() == self.id() && own.identity.key() == self.identity().key()
        };
        let own_entry = devices.iter().find(is_this_device).cloned();
        if self.is_joining() {
            let Some(entry) = &own_entry else { return Ok(()) };
            self.record.identity = entry.identity.clone();
            self.record.joining = None;
            self.record.packages = KeyPackages::default();
        }
        // An entry without a valid certificate is invisible to the user, but can edit the list.
        let is_valid = |device: &str| {
            let mut valid = devices.iter().filter(|own| !self.is_revoked(&own.identity));
            device == self.id() || valid.any(|own| own.identity.device() == device)
        };
        let invalid: Vec<_> = listed.iter().filter(|entry| !is_valid(&entry.device)).collect();
        self.is_dirty |= !devices.is_empty() || !self.record.own_devices.is_empty();
        self.record.own_devices = devices;
        self.save(host).await?;
        let Some(own_entry) = own_entry else { return Ok(()) };
        for entry in invalid {
            Relay(host).set_device(&user.id, &entry.device, None).await?;
        }
        if !own_entry.is_active {
            // The other devices add this one to their groups as soon as it is listed as active.
            self.restock(host, LOW_STOCK).await?;
            self.list(host, self.identity().clone(), true).await?;
        }
        Ok(())
    }

    /// Writes an entry of the user's device list.
    pub(crate) async fn list(
        &self,
        host: &mut impl Host,
        identity: Identity,
        is_active: bool,
    ) -> Result<(), Error> {
        let entry = OwnDevice { identity, is_active };
        let json = serde_json::to_vec(&entry).expect("an identity has only text and bytes");
        Relay(host).set_device(&self.user().id, entry.identity.device(), Some(json.into())).await
    }
}

/// Returns an entry of a device list if its certificates lead to `user`.
fn verify(entry: &ListedDevice, user: &Link) -> Option<OwnDevice> {
    let own: OwnDevice = serde_json::from_slice(entry.credential.as_ref()?).ok()?;
    let identity = &own.identity;
    (identity.user.is_same(user) && identity.device() == entry.device && identity.is_authentic())
        .then_some(own)
}
