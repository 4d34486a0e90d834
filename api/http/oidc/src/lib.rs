//! Verifies the tokens of OpenID Connect providers and of other external issuers.
//!
//! The console's single sign-on and the Meshtastic API both use this crate. It performs no I/O and
//! reads no clock. The caller fetches the issuer's [`KeySet`], and passes it to a [`Verifier`].
//! `jsonwebtoken` checks the signatures.

mod keys;
#[cfg(test)]
mod tests;
mod verifier;

pub use jsonwebtoken::Algorithm;
pub use keys::KeySet;
pub use verifier::{Claims, TokenError, Verifier, unverified_issuer};
