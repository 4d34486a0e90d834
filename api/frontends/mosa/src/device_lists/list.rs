//! Rows and transactions of a user's device list.
//!
//! A list never expires, because a removed first device would otherwise return to it. It counts
//! against a storage allowance, and each registered device can create only one list.

use std::collections::BTreeMap;

use bytes::Bytes;
use heliograph_cluster_api::{
    Principal,
    entities::{EntityId, EntityKind, Row, RowPolicy, Transaction, TxnError},
    model::DeviceId,
};
use heliograph_mosa_wire::key_packages::{Opaque, UserDevice, UserDevices};
use serde::{Deserialize, Serialize};

use super::notice_limit::request_notice;

/// Entity kind of a user's device list. The entity key is the id of the user's first device.
pub(crate) const DEVICE_LIST_KIND: EntityKind = EntityKind(53);
/// Maximum number of devices of a user. Each device takes a place in all of the user's groups.
const MAX_DEVICES: usize = 16;
const LIST_KEY: &str = "";

/// The devices of a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct List {
    /// The registration time of the first device, which tells the owners of its id apart.
    registered_ms: u64,
    /// The devices, in the order in which they were added.
    devices: Vec<DeviceId>,
}
impl Row for List {
    const POLICY: RowPolicy = RowPolicy::Client;
}

/// The credential of one device. All credentials together would not fit in one row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Credential(Bytes);
impl Row for Credential {
    const POLICY: RowPolicy = RowPolicy::Client;
}

pub(super) fn entity(user: &DeviceId) -> EntityId {
    EntityId::for_device(DEVICE_LIST_KIND, user)
}

fn credential_key(device: &DeviceId) -> String {
    format!("c/{}", device.as_str())
}

/// A change to a list.
#[derive(Clone, Debug)]
pub(super) enum Change {
    /// Adds a device if it is not listed, and replaces its credential if one is given.
    Put(DeviceId, Option<Opaque>),
    Remove(DeviceId),
}

/// The way in which the caller may reach another device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// The device accepts the caller, so the caller may add it.
    Accepted,
    /// The device rejects the caller, but gets notices because it has published key packages.
    NoticesOnly,
    /// The device rejects the caller, and may not understand notices.
    Unreachable,
}

/// The reason why a change was not applied.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ListError {
    /// The caller must look up the [`Reach`] of these devices, and then repeat the transaction.
    NeedsReach(Vec<DeviceId>),
    NotAMember,
    NotAccepted,
    Full,
    LastDevice,
    Txn(TxnError),
}

impl From<TxnError> for ListError {
    fn from(error: TxnError) -> Self {
        Self::Txn(error)
    }
}

/// Returns the user's devices with their credentials.
pub(super) fn read(txn: &mut Transaction<'_>, user: &DeviceId) -> Result<UserDevices, TxnError> {
    let stored = txn.get::<List>(LIST_KEY)?;
    let mut devices = Vec::new();
    for device in stored.map_or_else(|| vec![user.clone()], |list| list.devices) {
        let credential = txn.get(credential_key(&device))?.map(|Credential(bytes)| Opaque(bytes));
        devices.push(UserDevice { device, credential });
    }
    Ok(UserDevices { devices })
}

/// Applies a change, and notifies the other listed devices. Returns the number of notices.
pub(super) fn change(
    txn: &mut Transaction<'_>,
    user: &DeviceId,
    caller: &Principal,
    change: &Change,
    reach: &BTreeMap<DeviceId, Reach>,
) -> Result<usize, ListError> {
    // Without a stored list, only the first device passes the checks below.
    let default = || List { registered_ms: caller.registered_ms, devices: vec![user.clone()] };
    let mut list = txn.get(LIST_KEY)?.unwrap_or_else(default);
    let is_member = list.devices.contains(&caller.device);
    match change {
        // This may be the retry of a request with which the caller has removed itself.
        Change::Remove(device) if !is_member && *device == caller.device => return Ok(0),
        _ if !is_member => return Err(ListError::NotAMember),
        Change::Remove(device) if !list.devices.contains(device) => return Ok(0),
        Change::Remove(_) if list.devices.len() == 1 => return Err(ListError::LastDevice),
        Change::Remove(device) => {
            list.devices.retain(|listed| listed != device);
            txn.delete(credential_key(device));
        }
        Change::Put(device, credential) => {
            if !list.devices.contains(device) {
                add(&mut list, device, reach.get(device))?;
            }
            if let Some(Opaque(credential)) = credential {
                txn.put(credential_key(device), &Credential(credential.clone()));
            }
        }
    }
    txn.put(LIST_KEY, &list);
    notify_others(txn, &list, &caller.device, reach)
}

fn add(list: &mut List, device: &DeviceId, reach: Option<&Reach>) -> Result<(), ListError> {
    if list.devices.len() >= MAX_DEVICES {
        return Err(ListError::Full);
    }
    // If the reach is not known yet, `notify_others` asks for it.
    if reach.is_some_and(|reach| *reach != Reach::Accepted) {
        return Err(ListError::NotAccepted);
    }
    list.devices.push(device.clone());
    Ok(())
}

fn notify_others(
    txn: &mut Transaction<'_>,
    list: &List,
    caller: &DeviceId,
    reach: &BTreeMap<DeviceId, Reach>,
) -> Result<usize, ListError> {
    let (mut unknown, mut notices) = (Vec::new(), 0);
    for device in list.devices.iter().filter(|device| *device != caller) {
        match reach.get(device) {
            None => unknown.push(device.clone()),
            Some(Reach::Unreachable) => {}
            Some(Reach::Accepted | Reach::NoticesOnly) => {
                request_notice(txn, device, caller);
                notices += 1;
            }
        }
    }
    if unknown.is_empty() { Ok(notices) } else { Err(ListError::NeedsReach(unknown)) }
}

/// Deletes the list, unless it belongs to the owner that registered at `kept_owner_ms`.
pub(super) fn erase(txn: &mut Transaction<'_>, kept_owner_ms: Option<u64>) -> Result<(), TxnError> {
    let list = txn.get::<List>(LIST_KEY)?;
    if let Some(list) = list.filter(|list| Some(list.registered_ms) != kept_owner_ms) {
        for device in &list.devices {
            txn.delete(credential_key(device));
        }
        txn.delete(LIST_KEY);
    }
    Ok(())
}
