//! Contact lists.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::RelayError;
use crate::model::DeviceId;

/// Manages the senders that a device accepts.
pub trait Contacts: Send + Sync + 'static {
    /// Changes which senders a device accepts messages and calls from.
    ///
    /// If `key_id` is set and that API key is no longer valid, the call fails with
    /// [`RelayError::Unauthenticated`]. This protects a new owner who took over the id after the
    /// request was authenticated.
    fn update_contacts(
        &self,
        device: &DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Returns a device's accept policy, and whether it has approved or blocked `contact`.
    fn contact(
        &self,
        device: &DeviceId,
        contact: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(AcceptPolicy, Option<ContactState>), RelayError>>;
}

/// The senders from which a device accepts messages and calls. Approved contacts are always
/// accepted, and blocked contacts never are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Accepts)]
pub enum AcceptPolicy {
    /// Accepts all senders that are not blocked.
    #[default]
    #[serde(rename = "everybody")]
    Everyone,
    /// Accepts a sender if this device has sent a message to that sender. Only messages that the
    /// device sent after it chose this policy count.
    #[serde(rename = "known")]
    Contacted,
    /// Accepts only approved contacts.
    Listed,
}

/// A device's decision to approve or block another device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ContactState {
    /// The contact's messages and calls are accepted, and the contact may learn whether the device
    /// is online.
    Approved,
    /// The contact's messages and calls are rejected.
    Blocked,
}

/// A change to a device's contacts or delivery preferences.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContactChange {
    /// Sets the policy for senders that are neither approved nor blocked.
    SetPolicy(AcceptPolicy),
    /// Approves or blocks a contact, or removes the entry if the state is `None`.
    Set(DeviceId, Option<ContactState>),
    /// Approves a device as a contact, because a message was sent to that device. Does nothing if
    /// that device is already approved or blocked.
    AutoApprove(DeviceId),
    /// Enables or disables push notifications. See [`crate::Messaging::next_device_to_wake`].
    SetPushEnabled(bool),
}
