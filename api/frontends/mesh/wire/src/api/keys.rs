//! The public keys of radios, which change when a radio is reset.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Radio;
use crate::NodeNum;

/// A radio with the keys that it has announced.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct RadioDetails {
    /// The radio. Its `public_key` is the key that this account uses.
    #[serde(flatten)]
    pub radio: Radio,
    /// The key in the radio's latest announcement, in Base64, if that key is not `public_key`.
    /// Either the radio was reset, or the announcement is forged.
    #[serde(default)]
    #[schema(required)]
    pub new_public_key: Option<String>,
    /// The keys that were recently announced for this radio, most recent first.
    #[serde(default)]
    #[schema(required)]
    pub announced_keys: Vec<AnnouncedRadioKey>,
}

/// A public key that was announced for a radio. Anyone with the channel key can announce one.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct AnnouncedRadioKey {
    /// The X25519 public key, in Base64.
    pub public_key: String,
    /// When a gateway first received the key, in Unix seconds.
    pub first_heard: u64,
    /// When a gateway last received the key, in Unix seconds.
    pub last_heard: u64,
}

/// The public key to use for a radio.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct RadioKeyRequest {
    /// The radio's 32-byte X25519 public key, in Base64.
    #[schema(format = "key32", example = "KrDli4y6Ot9r4FrG+XzsAjMYVuOK6WUrThRYcg8vJXk=")]
    pub public_key: String,
}

/// The result of forgetting or replacing the key that the relay has pinned for a radio.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ForgottenRadioKey {
    /// The id of the radio.
    pub node_id: NodeNum,
    /// The key that was pinned before, in Base64.
    #[schema(required)]
    pub forgotten_key: Option<String>,
    /// The keys that were recently announced for this radio, most recent first.
    pub announced_keys: Vec<AnnouncedRadioKey>,
}
