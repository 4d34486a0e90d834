//! Devices: registration, bans, API keys and recovery codes.

pub(crate) mod api_keys;
pub(crate) mod charges;
pub(crate) mod recovery_codes;
pub(crate) mod registration;
