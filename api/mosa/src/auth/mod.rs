//! Device registration and authentication.
//!
//! Covers API keys, proof of key ownership, invitations, recovery codes and registration limits.

pub(crate) mod challenge;
pub(crate) mod confusables;
mod encrypted_challenge;
pub(crate) mod invitations;
pub(crate) mod public_key;
mod recovery_codes;
pub(crate) mod registration_limit;
pub(crate) mod registration;
pub(crate) mod takeover_requests;
