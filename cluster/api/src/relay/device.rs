//! Devices: how they show who they are, and what the cluster knows of them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::DeviceId;

/// An API key as a client holds it: `hg1_` and 56 characters of unpadded base64url over
/// slot (u16 BE) ‖ key id (u64 BE) ‖ secret (32 bytes). Never logged.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiKey(String);

impl ApiKey {
    /// The text, to be shown once to its owner.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Takes any text; what is not a key of this cluster fails to authenticate.
    pub fn from_text(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl std::fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ApiKey(…)")
    }
}

/// A one-use ticket: taken once, by the node it is for, in place of an API key. Never logged.
#[derive(Clone, PartialEq, Eq)]
pub struct ResumeTicket(String);

impl ResumeTicket {
    /// The text, to be sent to its bearer.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Takes any text; what is no ticket is refused where it is used.
    pub fn from_text(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl std::fmt::Debug for ResumeTicket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ResumeTicket(…)")
    }
}

/// Where a connection may go on when its node goes away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResumeHint {
    /// The WebSocket address of a node that serves.
    pub url: String,
    /// Takes the place of the API key there, once.
    pub ticket: ResumeTicket,
    /// How long the ticket may be used.
    pub expires_in: Duration,
}

/// A device that proved its API key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// The device.
    pub device: DeviceId,
    /// Which of its keys it used.
    pub key_id: u64,
    /// When it registered, milliseconds since the Unix epoch; 0 where that is not known.
    pub registered_ms: u64,
    /// Whether whom it writes to may write to it from then on: see [`AcceptPolicy::Contacted`].
    pub auto_approves_contacts: bool,
}

impl Principal {
    /// Whether it registered within the last day, as of `now_ms`: newcomers together may fill half of a mailbox.
    pub fn is_new_device(&self, now_ms: u64) -> bool {
        is_new_device(self.registered_ms, now_ms)
    }
}

/// See [`Principal::is_new_device`].
pub fn is_new_device(registered_ms: u64, now_ms: u64) -> bool {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    now_ms.saturating_sub(registered_ms) < DAY_MS
}

/// From whom a device takes messages and calls, beside those it approved. Whom it blocked never gets through.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AcceptPolicy {
    /// From everybody.
    #[default]
    #[serde(rename = "everybody")]
    Everyone,
    /// From whom it has written to since it said so.
    #[serde(rename = "known")]
    Contacted,
    /// From nobody else.
    Listed,
}

/// What a device says of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContactState {
    /// Its messages and calls come through, and it may know whether somebody listens.
    Approved,
    /// Nothing of it comes through.
    Blocked,
}

/// A change to whom a device takes messages from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContactChange {
    /// From whom in general.
    SetPolicy(AcceptPolicy),
    /// What it says of another device; nothing any more for `None`.
    Set(DeviceId, Option<ContactState>),
    /// It writes to another device: approved, unless it said something of it before.
    AutoApprove(DeviceId),
    /// Whether it wants to be woken when something waits for it: see [`crate::Relay::next_device_to_wake`].
    SetPushEnabled(bool),
}

/// What operators may know of a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceInfo {
    /// The device.
    pub device: DeviceId,
    /// A name for it that says nothing: the same for ever.
    pub pseudonym: String,
    /// When it registered, milliseconds since the Unix epoch.
    pub registered_ms: u64,
    /// How many API keys it has.
    pub api_keys: u32,
    /// Whether nobody used one of them yet.
    pub is_unused: bool,
    /// Whether it is banned.
    pub is_banned: bool,
    /// Whether a connection of it is open.
    pub is_connected: bool,
    /// Messages that wait for it.
    pub messages: u32,
    /// What they take, in bytes.
    pub bytes: u64,
    /// Whether it is woken when something waits; told once [`crate::Feature::OwnerChangeReset`] is on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_push_enabled: bool,
}

/// What a device has stored for others, in their mailboxes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SenderUsage {
    /// Messages.
    pub messages: u32,
    /// What they take, in bytes.
    pub bytes: u64,
}

/// Devices, in an order of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DevicePage {
    /// Some of them.
    pub devices: Vec<DeviceInfo>,
    /// Where the next page begins; `None` at the end.
    pub next: Option<DeviceCursor>,
}

/// Where a page of devices begins. Opaque.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceCursor(pub [u8; 16]);

/// A request to register.
#[derive(Clone, Debug)]
pub struct Registration {
    /// The device.
    pub device: DeviceId,
    /// What tells its public key from others: the key itself, or a hash.
    pub public_key: [u8; 32],
    /// What shows that the device itself asks.
    pub proof: RegistrationProof,
}

/// What shows that a device itself asks to register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegistrationProof {
    /// Nothing: public keys are public.
    None,
    /// An API key of the device.
    ApiKey,
    /// A signature by its public key.
    Signature,
    /// A signature and an API key: who proves the public key is who has had the device.
    Both,
}

impl RegistrationProof {
    /// Whether it shows that the device's private key is there.
    pub fn is_signed(self) -> bool {
        matches!(self, Self::Signature | Self::Both)
    }
}

/// Which keys [`crate::Relay::revoke_keys`] takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevokeScope {
    /// The one that was used.
    ThisKey,
    /// All of the device's.
    AllKeys,
}
