//! The secrets that all nodes share, and that an operator can replace.
//!
//! Everything that authenticates a client or the relay must depend on one of these secrets. The
//! cluster's two permanent keys only name and place data, and must never prove anything, because an
//! old backup reveals them forever.
//!
//! Fetch a secret with [`Entities::secret`](crate::entities::Entities::secret) for each use. Keep a
//! value that is expensive to derive in a [`SecretCache`], which notices a replacement.

use std::{fmt, str::FromStr, sync::Arc};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};
use utoipa::ToSchema;

use crate::Entropy;

/// The name of a cluster secret.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, IntoStaticStr, VariantArray,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum SecretName {
    /// Authenticates sign-in challenges, X25519 proofs, release codes, resume tickets and the
    /// receipts of roster records.
    Challenges,
    /// Keys the stored hashes of API keys.
    ApiKeys,
    /// Keys the stored hashes of recovery codes.
    RecoveryCodes,
    /// Hides device ids from trace collectors and TURN servers.
    Pseudonyms,
    /// Signs the access tokens of Meshtastic web users.
    MeshTokens,
    /// Covers the signing secrets of the webhooks of Meshtastic accounts.
    MeshWebhooks,
    /// Determines the private key of the relay's own Meshtastic node.
    MeshServiceNode,
    /// Determines the Mosaic server key, which also encrypts query cursors.
    Mosaic,
    /// Covers the key that identifies the cluster to Web Push services.
    Vapid,
    /// Covers the ACME account and the key of the ACME certificate.
    Acme,
}

impl SecretName {
    /// All secrets, in the order of their declaration.
    pub const ALL: [Self; Self::VARIANTS.len()] =
        *Self::VARIANTS.first_chunk().expect("the lengths are equal");

    /// Returns the name that the command line and the admin API use.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns what clients notice when the secret is replaced.
    pub fn effect(self) -> &'static str {
        match self {
            Self::Challenges => "Unfinished sign-ins start again",
            Self::ApiKeys => "Every device must register again",
            Self::RecoveryCodes => "Every user must create a new recovery code",
            Self::Pseudonyms => "None",
            Self::MeshTokens => "Meshtastic web users sign in again",
            Self::MeshWebhooks => "Users must add their webhooks again",
            Self::MeshServiceNode => "Radios see a new node for STOP and START",
            Self::Mosaic => "Mosaic clients need the new server key",
            Self::Vapid => "Clients must subscribe to push notifications again",
            Self::Acme => "Clients get a new TLS certificate",
        }
    }
}

impl fmt::Display for SecretName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The error for a text that is not a [`SecretName`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no secret has this name. Run `heliograph cluster secrets list` to see the names.")]
pub struct ParseSecretNameError;

impl FromStr for SecretName {
    type Err = ParseSecretNameError;

    fn from_str(text: &str) -> Result<Self, ParseSecretNameError> {
        Self::ALL.into_iter().find(|name| name.name() == text).ok_or(ParseSecretNameError)
    }
}

/// One version of a cluster secret. The key is never logged.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("Secret {{ version: {version}, .. }}")]
pub struct Secret {
    /// The number of the replacement that created this key, or 1 for the cluster's first key.
    pub version: u32,
    /// The time of that replacement, in milliseconds since the Unix epoch.
    pub replaced_ms: Option<u64>,
    #[serde(with = "serde_bytes")]
    key: [u8; 32],
}

impl Secret {
    /// The version of every secret in a new cluster.
    pub const FIRST_VERSION: u32 = 1;

    /// Returns the random key.
    pub fn key(&self) -> &[u8; 32] {
        &self.key
    }

    /// Returns a message authentication code (MAC) for a `text` that belongs to `owner`.
    pub fn mac(&self, owner: &str, text: &str) -> [u8; 16] {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        // The length prefix makes the boundary between `owner` and `text` unambiguous.
        hasher.update(&(owner.len() as u64).to_le_bytes());
        hasher.update(owner.as_bytes()).update(text.as_bytes());
        let mut mac = [0; 16];
        hasher.finalize_xof().fill(&mut mac);
        mac
    }
}

/// New keys for some of the cluster's secrets, which take effect together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretReplacement(Vec<(SecretName, Secret)>);

impl SecretReplacement {
    /// Generates `version` of the secrets in `names`. The new keys do not depend on the old keys.
    pub fn generate(
        names: &[SecretName],
        version: u32,
        now_ms: u64,
        entropy: &dyn Entropy,
    ) -> Self {
        let generate = |name| {
            let mut key = [0; 32];
            entropy.fill(&mut key);
            (name, Secret { version, replaced_ms: Some(now_ms), key })
        };
        Self(SecretName::ALL.into_iter().filter(|it| names.contains(it)).map(generate).collect())
    }
}

/// The error for a replacement whose version is not the next one. Contains the next version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no secret was replaced, because the next version is {0}. Retry with that version.")]
pub struct WrongSecretVersion(pub u32);

/// The current version of every cluster secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets(Box<[Secret; SecretName::ALL.len()]>);

/// Placeholders whose keys are all zeros. A real cluster starts with [`Secrets::generate`].
impl Default for Secrets {
    fn default() -> Self {
        let secret = |_| Secret { version: Secret::FIRST_VERSION, replaced_ms: None, key: [0; 32] };
        Self(Box::new(SecretName::ALL.map(secret)))
    }
}

impl Secrets {
    /// Generates the secrets of a new cluster.
    pub fn generate(entropy: &dyn Entropy) -> Self {
        let mut secrets = Self::default();
        secrets.0.iter_mut().for_each(|secret| entropy.fill(&mut secret.key));
        secrets
    }

    /// Returns one secret.
    pub fn get(&self, name: SecretName) -> &Secret {
        &self.0[name as usize]
    }

    /// Returns the highest version of any secret. Every replacement increases it by 1.
    pub fn version(&self) -> u32 {
        self.0.iter().map(|secret| secret.version).max().unwrap_or(Secret::FIRST_VERSION)
    }

    /// Applies a replacement. Has no effect if all of its secrets already have its version or a
    /// later one, so a repeated replacement does not disturb clients again.
    ///
    /// # Errors
    /// Fails without a change if the replacement is not a repetition and does not have the next
    /// version. Applying only a part of it would leave a secret in use that the operator wants to
    /// replace.
    pub fn replace(&mut self, replacement: SecretReplacement) -> Result<(), WrongSecretVersion> {
        let (SecretReplacement(new), next) = (replacement, self.version().saturating_add(1));
        if new.iter().all(|(name, secret)| {
            (Secret::FIRST_VERSION + 1..=self.get(*name).version).contains(&secret.version)
        }) {
            return Ok(());
        }
        if new.iter().any(|(_, secret)| secret.version != next) {
            return Err(WrongSecretVersion(next));
        }
        new.into_iter().for_each(|(name, secret)| self.0[name as usize] = secret);
        Ok(())
    }
}

/// A value that is derived from a secret. The cache returns the value only for that same secret, so
/// it needs no notification when the secret is replaced.
#[derive(derive_more::Debug)]
#[debug("SecretCache")]
pub struct SecretCache<T>(Mutex<Option<(Secret, Arc<T>)>>);

impl<T> Default for SecretCache<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> SecretCache<T> {
    /// Returns the value for `secret`, and calls `derive` if another value or none is cached.
    pub fn get_or_derive(&self, secret: &Secret, derive: impl FnOnce() -> T) -> Arc<T> {
        let mut cached = self.0.lock();
        cached.take_if(|(source, _)| source != secret);
        Arc::clone(&cached.get_or_insert_with(|| (secret.clone(), Arc::new(derive()))).1)
    }
}

#[cfg(test)]
mod tests {
    use super::{SecretName::*, *};
    use crate::Env;

    fn replace(
        secrets: &mut Secrets,
        names: &[SecretName],
        version: u32,
    ) -> Result<(), WrongSecretVersion> {
        secrets.replace(SecretReplacement::generate(names, version, 5, &*Env::system().entropy))
    }

    #[test]
    fn names_are_the_same_in_text_and_json() {
        for (index, name) in SecretName::ALL.into_iter().enumerate() {
            assert_eq!(name as usize, index);
            assert_eq!(serde_json::json!(name), name.name());
            assert_eq!(name.to_string().parse(), Ok(name));
        }
    }

    #[test]
    fn replacement_changes_only_the_named_secrets_and_only_once() {
        let old = Secrets::generate(&*Env::system().entropy);
        let mut secrets = old.clone();
        replace(&mut secrets, &[Mosaic, Vapid], 2).unwrap();
        for name in SecretName::ALL {
            let is_replaced = secrets.get(name).key() != old.get(name).key();
            assert_eq!(is_replaced, [Mosaic, Vapid].contains(&name), "{name}");
        }
        replace(&mut secrets, &[Vapid], 3).unwrap();
        let before = secrets.clone();
        replace(&mut secrets, &[Mosaic, Vapid], 2).unwrap();
        replace(&mut secrets, &[Vapid], 3).unwrap();
        assert_eq!(secrets, before);
    }

    #[test]
    fn replacement_with_wrong_version_changes_nothing() {
        let mut secrets = Secrets::default();
        replace(&mut secrets, &[Mosaic], 2).unwrap();
        let before = secrets.clone();
        for version in [0, 1, 2, 4] {
            let result = replace(&mut secrets, &SecretName::ALL, version);
            assert_eq!(result, Err(WrongSecretVersion(3)), "version {version}");
        }
        assert_eq!(secrets, before);
    }

    #[test]
    fn cache_follows_the_secret() {
        let (mut secrets, cache) = (Secrets::default(), SecretCache::default());
        assert_eq!(*cache.get_or_derive(secrets.get(Mosaic), || "first"), "first");
        assert_eq!(*cache.get_or_derive(secrets.get(Mosaic), || "unused"), "first");
        replace(&mut secrets, &[Mosaic], 2).unwrap();
        assert_eq!(*cache.get_or_derive(secrets.get(Mosaic), || "second"), "second");
    }

    #[test]
    fn debug_output_omits_the_key() {
        assert_eq!(format!("{:?}", Secrets::default().get(Acme)), "Secret { version: 1, .. }");
    }
}
