//! Combines a user's records with the cluster's registry of devices.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cache::{Cache, TableSpec};
use heliograph_cluster_api::{
    ClusterServices, Env, Principal, Relay, RelayError,
    entities::{Entities, EntityId, Transaction},
    model::DeviceId,
};
use heliograph_roster::{DeviceRecord, Digest, Key};
use heliograph_server::Problem;
use serde::Serialize;
use tokio::time::Instant;

use super::rows::{self, Binding, Rebinding, UserError, binding_entity, user_entity};
use crate::{codes, config::MosaConfig, timeout::RequestTimeout};

/// With 8 GiB of memory, the cache holds about 100,000 devices.
const BOUND_DEVICES: TableSpec =
    TableSpec { name: "bound_devices", memory_divisor: 512, entry_bytes: 160 };

/// The key to which the id of a removed device is reassigned. It is the neutral point of Ed25519,
/// which registration refuses, so nobody can get an API key for the id again.
const UNUSABLE_KEY: [u8; 32] = {
    let mut key = [0; 32];
    key[0] = 1;
    key
};

/// A device that has authenticated as a device of a user.
#[derive(Clone, Debug)]
pub(crate) struct UserDevice {
    pub(crate) id: DeviceId,
    pub(crate) key: Key,
    pub(crate) user: Key,
}

/// Returns the key that names the caller in records.
fn device_key(caller: &Principal) -> Result<Key, Problem> {
    let detail = "Groups need a device that has registered with an Ed25519 key and a signature.";
    caller.proven_key.map(Key).ok_or_else(|| Problem::from(codes::NO_USER).detail(detail))
}

/// Stores the records of users, and decides whether a device may act for its user.
pub(crate) struct UserService {
    relay: Arc<dyn Relay>,
    entities: Entities,
    env: Env,
    pub(super) timeout: RequestTimeout,
    /// The user of each API key, by device and key id.
    bound: Cache<(DeviceId, u64), Key>,
}

impl UserService {
    pub(crate) fn new(cluster: &ClusterServices, config: &MosaConfig) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            // A user's backups can have 768 KiB, and most requests need only one small row.
            entities: cluster.entities.for_large_entities(),
            env: cluster.env.clone(),
            timeout: RequestTimeout(config.request_timeout),
            bound: Cache::new(BOUND_DEVICES),
        }
    }

    /// Returns the caller's user. Fails if the caller has none or was removed, or if the user is
    /// banned.
    async fn user_of(&self, caller: &Principal) -> Result<Key, Problem> {
        let (device, deadline) = (device_key(caller)?, self.timeout.deadline());
        let binding = self.binding(&caller.device, deadline).await?;
        let user =
            binding.filter(|binding| binding.device == device).ok_or(UserError::Unlinked)?.user;
        let check = |txn: &mut Transaction<'_>| rows::check_bound(txn, &device);
        self.entities.read(&user_entity(&user), deadline, check).await?;
        Ok(user)
    }

    /// Returns the caller with its user, or fails like [`Self::user_of`]. One check is enough for an
    /// API key, because a later ban or removal revokes the API keys of the user's devices.
    pub(crate) async fn authorize(&self, caller: &Principal) -> Result<UserDevice, Problem> {
        let api_key = (caller.device.clone(), caller.key_id);
        let user = match self.bound.get(&api_key) {
            Some(user) => user,
            None => {
                let user = Box::pin(self.user_of(caller)).await?;
                self.bound.insert(api_key, user);
                user
            }
        };
        Ok(UserDevice { id: caller.device.clone(), key: device_key(caller)?, user })
    }

    /// Fails if the user is banned or has removed the device.
    pub(crate) async fn check_device(&self, user: &Key, device: &Key) -> Result<(), Problem> {
        let check = |txn: &mut Transaction<'_>| rows::check_device(txn, device);
        Ok(self.entities.read(&user_entity(user), self.timeout.deadline(), check).await?)
    }

    /// Fails if the id belongs to a user with this key, and the user is banned or has removed it.
    pub(crate) async fn check_registration(&self, id: &DeviceId, key: Key) -> Result<(), Problem> {
        match self.binding(id, self.timeout.deadline()).await? {
            Some(binding) if binding.device == key => self.check_device(&binding.user, &key).await,
            _ => Ok(()),
        }
    }

    /// Fails if the device belongs to a user. With a new key, such a device would escape its removal
    /// and the ban of its user.
    pub(crate) async fn check_recoverable(&self, device: &DeviceId) -> Result<(), Problem> {
        let detail = "This device belongs to a user, so it has no recovery code. Register a new \
                      device, and add it with the user's recovery phrase.";
        match self.owner(device).await? {
            Some(_) => Err(Problem::from(codes::RECOVERY_INVALID).detail(detail)),
            None => Ok(()),
        }
    }

    /// Returns `true` if a device of the user has registered, even if it was removed since.
    pub(crate) async fn is_known(&self, user: &Key) -> Result<bool, Problem> {
        Ok(self.entities.read(&user_entity(user), self.timeout.deadline(), rows::is_known).await?)
    }

    /// Counts a new user against the guest allowance of `host`, or of the sponsor of `host`.
    pub(crate) async fn add_guest(&self, host: Key, guest: Key) -> Result<(), Problem> {
        let (limit, deadline) = (self.relay.settings().guests_per_user, self.timeout.deadline());
        let sponsor = self.entities.read(&user_entity(&host), deadline, rows::sponsor).await?;
        let sponsor = sponsor.unwrap_or(host);
        self.ensure(&user_entity(&sponsor), |txn| rows::add_guest(txn, guest, limit)).await?;
        self.ensure(&user_entity(&guest), |txn| rows::set_sponsor(txn, sponsor)).await
    }

    /// Binds a device that registers with its record instead of an invitation. The record must
    /// match the registration, and its user must be known or a guest.
    pub(crate) async fn admit(
        &self,
        device: &DeviceId,
        record: &DeviceRecord,
    ) -> Result<(), Problem> {
        let own = (record.key(), Rebinding::Refuse);
        self.store(record.user(), std::slice::from_ref(record), device, Some(own)).await
    }

    /// Stores records of one user. If one of them adds the caller, it binds the caller to the user.
    pub(super) async fn put_records(
        &self,
        caller: &Principal,
        user: Key,
        records: &[DeviceRecord],
    ) -> Result<(), Problem> {
        let own = records.iter().find(|record| {
            !record.is_removal()
                && caller.proven_key == Some(record.key().0)
                && record.id() == caller.device.as_str()
        });
        let own = own.map(|record| (record.key(), Rebinding::Allow));
        self.store(user, records, &caller.device, own).await?;
        for removal in records.iter().filter(|record| record.is_removal()) {
            self.revoke(removal).await?;
        }
        Ok(())
    }

    async fn store(
        &self,
        user: Key,
        records: &[DeviceRecord],
        caller: &DeviceId,
        own: Option<(Key, Rebinding)>,
    ) -> Result<(), Problem> {
        let own_key = own.map(|(key, _)| key);
        if let Some((device, rebinding)) = own {
            let check = |txn: &mut Transaction<'_>| {
                rows::check_device(txn, &device)?;
                rows::check_id(txn, caller, &device)
            };
            self.entities.read(&user_entity(&user), self.timeout.deadline(), check).await?;
            self.ensure(&binding_entity(caller), |txn| {
                rows::bind(txn, Binding { user, device }, rebinding)
            })
            .await?;
        }
        self.ensure(&user_entity(&user), |txn| rows::put_records(txn, records, caller, own_key))
            .await
    }

    /// Takes its mailbox and its API keys away from a removed device, for good.
    async fn revoke(&self, removal: &DeviceRecord) -> Result<(), Problem> {
        let (Ok(id), deadline) = (DeviceId::new(removal.id()), self.timeout.deadline()) else {
            return Ok(());
        };
        let info = self.relay.device(&id, deadline).await?;
        if info.is_none_or(|info| info.proven_key != Some(removal.key().0)) {
            return Ok(());
        }
        // A thief can add a stolen key to another user. That user's removal must not count.
        let binding = self.binding(&id, deadline).await?;
        if binding.is_some_and(|binding| {
            binding.device == removal.key() && binding.user != removal.user()
        }) {
            return Ok(());
        }
        match self
            .relay
            .reassign_device(&id, UNUSABLE_KEY, self.env.clock.wall_ms(), deadline)
            .await
        {
            Ok(()) | Err(RelayError::Banned) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) async fn look_up(
        &self,
        user: &Key,
        known: Option<Digest>,
        deadline: Instant,
    ) -> Result<Option<Vec<DeviceRecord>>, Problem> {
        let read = |txn: &mut Transaction<'_>| rows::look_up(txn, known);
        Ok(self.entities.read(&user_entity(user), deadline, read).await?)
    }

    pub(super) async fn put_backup(
        &self,
        caller: &Principal,
        user: &Key,
        backup: &Bytes,
    ) -> Result<(), Problem> {
        let device = self.require_device_of(caller, user).await?;
        self.ensure(&user_entity(user), |txn| rows::put_backup(txn, device, backup)).await
    }

    pub(super) async fn backups(
        &self,
        caller: &Principal,
        user: &Key,
    ) -> Result<Vec<(Key, Bytes)>, Problem> {
        let device = self.require_device_of(caller, user).await?;
        let read = |txn: &mut Transaction<'_>| rows::read_backups(txn, &device);
        Ok(self.entities.read(&user_entity(user), self.timeout.deadline(), read).await?)
    }

    /// Bans the user of a device, or lifts the ban. Returns the user's other devices, to which the
    /// caller must apply the same change.
    pub(crate) async fn set_banned(
        &self,
        device: &DeviceId,
        is_banned: bool,
    ) -> Result<Vec<DeviceId>, Problem> {
        /// The ids are too large for the response that a transaction stores.
        #[derive(Serialize)]
        struct Devices {
            #[serde(skip)]
            ids: Vec<DeviceId>,
        }

        let Some(user) = self.owner(device).await? else { return Ok(Vec::new()) };
        let body =
            |txn: &mut Transaction<'_>| Ok(Devices { ids: rows::set_banned(txn, is_banned)? });
        let mut others = Vec::new();
        for other in self.ensure(&user_entity(&user), body).await?.ids {
            if other != *device && self.owner(&other).await? == Some(user) {
                others.push(other);
            }
        }
        Ok(others)
    }

    /// Returns the user of the device that has this id now. A binding outlives a registration that
    /// fails or expires, and another device can then register the id.
    async fn owner(&self, device: &DeviceId) -> Result<Option<Key>, Problem> {
        let deadline = self.timeout.deadline();
        let Some(binding) = self.binding(device, deadline).await? else { return Ok(None) };
        let info = self.relay.device(device, deadline).await?;
        let applies = info.is_some_and(|info| match info.proven_key {
            Some(key) => key == binding.device.0,
            // From a ban until its next signature, a device has neither a proven key nor API keys.
            None => info.api_keys == 0,
        });
        Ok(applies.then_some(binding.user))
    }

    /// Deletes the binding of a device id, unless it belongs to the key `kept`.
    pub(crate) async fn unbind(
        &self,
        device: &DeviceId,
        kept: Option<[u8; 32]>,
    ) -> Result<(), Problem> {
        let binding = self.binding(device, self.timeout.deadline()).await?;
        let Some(binding) = binding.filter(|binding| Some(binding.device.0) != kept) else {
            return Ok(());
        };
        let forget = |txn: &mut Transaction<'_>| rows::forget_binding(txn, &binding.device);
        self.ensure(&user_entity(&binding.user), forget).await?;
        self.ensure(&binding_entity(device), |txn| rows::unbind(txn, binding)).await
    }

    async fn require_device_of(&self, caller: &Principal, user: &Key) -> Result<Key, Problem> {
        if self.user_of(caller).await? != *user {
            return Err(UserError::OtherUser.into());
        }
        device_key(caller)
    }

    async fn binding(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> Result<Option<Binding>, Problem> {
        Ok(self.entities.read(&binding_entity(device), deadline, rows::read_binding).await?)
    }

    async fn ensure<T: Serialize>(
        &self,
        entity: &EntityId,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, UserError>,
    ) -> Result<T, Problem> {
        Ok(self.entities.ensure(entity, self.timeout.deadline(), body).await?)
    }
}
