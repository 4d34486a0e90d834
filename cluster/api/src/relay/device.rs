//! Device credentials, registration and contact lists.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::DeviceId;

/// A client's API key. Never logged.
///
/// The format is `hg1_` followed by 56 characters of unpadded base64url. They encode the slot
/// (big-endian `u16`), the key id (big-endian `u64`) and a 32-byte secret.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiKey(String);

impl ApiKey {
    /// Returns the secret key text. Show it to its owner only once.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Wraps `text` without validating it. An invalid key fails later, during authentication.
    pub fn from_text(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl std::fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ApiKey(…)")
    }
}

/// A single-use ticket that replaces the API key when a client resumes its connection on a specific
/// node. Never logged.
#[derive(Clone, PartialEq, Eq)]
pub struct ResumeTicket(String);

impl ResumeTicket {
    /// Returns the secret ticket text to send to the client.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Wraps `text` without validating it. An invalid ticket is rejected when it is redeemed.
    pub fn from_text(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl std::fmt::Debug for ResumeTicket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ResumeTicket(…)")
    }
}

/// Instructions for resuming a connection on another node when this node shuts down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResumeHint {
    /// The WebSocket URL of a ready node.
    pub url: String,
    /// A single-use ticket that replaces the API key at `url`.
    pub ticket: ResumeTicket,
    /// Time until the ticket expires.
    pub expires_in: Duration,
}

/// A device that has authenticated with an API key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// The authenticated device.
    pub device: DeviceId,
    /// The id of the API key that the device used.
    pub key_id: u64,
    /// The device's registration time, in milliseconds since the Unix epoch. 0 if unknown.
    pub registered_ms: u64,
    /// Whether sending a message approves its recipient as a contact. See
    /// [`crate::AcceptPolicy::Contacted`].
    pub auto_approves_contacts: bool,
}

impl Principal {
    /// Returns `true` if the device registered less than a day before `now_ms`. By default, all new
    /// devices together may fill only half of a mailbox.
    pub fn is_new_device(&self, now_ms: u64) -> bool {
        is_new_device(self.registered_ms, now_ms)
    }
}

/// Returns `true` if a device that registered at `registered_ms` is less than a day old.
pub fn is_new_device(registered_ms: u64, now_ms: u64) -> bool {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    now_ms.saturating_sub(registered_ms) < DAY_MS
}

/// The senders from which a device accepts messages and calls. Approved contacts are always
/// accepted, and blocked contacts never are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AcceptPolicy {
    /// Accepts all senders that are not blocked.
    #[default]
    #[serde(rename = "everybody")]
    Everyone,
    /// Accepts senders that the device has sent a message to since it chose this policy.
    #[serde(rename = "known")]
    Contacted,
    /// Accepts only approved contacts.
    Listed,
}

/// A device's decision to approve or block another device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Approves the recipient of an outgoing message, unless it is already approved or blocked.
    AutoApprove(DeviceId),
    /// Enables or disables push notifications. See [`crate::Relay::next_device_to_wake`].
    SetPushEnabled(bool),
}

/// The information about a device that operators can see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceInfo {
    /// The device's id.
    pub device: DeviceId,
    /// A stable pseudonym that does not reveal the device's id.
    pub pseudonym: String,
    /// The registration time, in milliseconds since the Unix epoch.
    pub registered_ms: u64,
    /// The number of API keys that the device has.
    pub api_keys: u32,
    /// Whether the device has never used any of its API keys.
    pub is_unused: bool,
    /// Whether the device is banned.
    pub is_banned: bool,
    /// Whether the device has an open connection.
    pub is_connected: bool,
    /// The number of messages in the device's mailbox.
    pub messages: u32,
    /// The total size of the messages in the device's mailbox, in bytes.
    pub bytes: u64,
    /// Whether push notifications are enabled. Reported only if
    /// [`crate::Feature::OwnerChangeReset`] is enabled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_push_enabled: bool,
}

/// The storage that a sender's pending messages use across all mailboxes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SenderUsage {
    /// The number of pending messages.
    pub messages: u32,
    /// The total size of the pending messages, in bytes.
    pub bytes: u64,
}

/// A page of the device list, in unspecified order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DevicePage {
    /// The devices on this page.
    pub devices: Vec<DeviceInfo>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<DeviceCursor>,
}

/// An opaque position in the device list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceCursor(pub [u8; 16]);

/// A request to register a device.
#[derive(Clone, Debug)]
pub struct Registration {
    /// The device id to register.
    pub device: DeviceId,
    /// The device's public key, or a hash of it.
    pub public_key: [u8; 32],
    /// The proof that a registration request comes from the device itself.
    pub proof: RegistrationProof,
}

/// The proof that a registration request comes from the device itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegistrationProof {
    /// No proof. Knowing the public key proves nothing.
    None,
    /// An API key of the device.
    ApiKey,
    /// A signature made with the device's private key.
    Signature,
    /// Both a signature and an API key, which proves that the signer is the device's existing user.
    Both,
}

impl RegistrationProof {
    /// Returns `true` if the proof includes a signature.
    pub fn is_signed(self) -> bool {
        matches!(self, Self::Signature | Self::Both)
    }
}

/// The API keys that [`crate::Relay::revoke_keys`] revokes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevokeScope {
    /// Only the API key that authenticated the request.
    ThisKey,
    /// All API keys of the device.
    AllKeys,
}
