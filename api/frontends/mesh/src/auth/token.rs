//! Access tokens of web users. They are JSON Web Tokens (RFC 7519) that any node can verify
//! locally.

use ed25519_dalek::SigningKey;
use heliograph_cluster_api::{Secret, SecretName, Secrets, entities::time_until};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// Lifetime of a token. Browsers sign in again automatically when it expires.
pub(crate) const TOKEN_TTL_SECS: u64 = 24 * 60 * 60;
/// Value of the `iss` and `aud` claims, so that tokens of other frontends are rejected.
const ISSUER_NAME: &str = "heliograph-mesh";
/// The bytes that precede the secret in a PKCS#8-encoded Ed25519 key (RFC 8410).
const PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// A token with a valid signature and valid claims. It may still have been revoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VerifiedToken {
    /// The name of the account.
    pub(crate) account: String,
    /// Time at which the token was issued, in seconds since the Unix epoch. 0 if the token does not
    /// contain this time.
    pub(crate) issued_at: u64,
    /// The issuer of the token.
    pub(crate) origin: TokenOrigin,
}

impl VerifiedToken {
    /// Returns `true` if the key that signed the token has been replaced since it was verified.
    pub(crate) fn is_outdated(&self, secrets: &Secrets) -> bool {
        let current = secrets.get(SecretName::MeshTokens).version;
        matches!(self.origin, TokenOrigin::Cluster { secret_version, .. } if secret_version != current)
    }
}

/// The issuer of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenOrigin {
    /// The token was issued by this cluster.
    Cluster {
        /// The time of the account's last deletion, which was read with
        /// [`last_deletion`](super::revocation::last_deletion) when the user signed in.
        last_deletion: u64,
        /// The version of the cluster secret that signed the token.
        secret_version: u32,
    },
    /// A configured external issuer.
    External,
}

#[derive(Serialize, Deserialize)]
struct Claims {
    iss: String,
    aud: String,
    sub: String,
    exp: u64,
    /// The time of the account's last deletion, copied from the account when this token was issued.
    /// If the account now stores a different time, it has been deleted since then, and the token is
    /// revoked.
    last_deletion: u64,
}

/// Issues and verifies access tokens.
pub(crate) struct TokenIssuer {
    encoding_key: EncodingKey,
    decoding_key: DecodingKey,
    validation: Validation,
    secret_version: u32,
}

impl TokenIssuer {
    /// Creates an issuer whose signing key is the given cluster secret.
    pub(crate) fn from_secret(secret: &Secret) -> Self {
        Self::new(secret.key(), secret.version)
    }

    fn new(secret: &[u8; 32], secret_version: u32) -> Self {
        let public_key = SigningKey::from_bytes(secret).verifying_key();
        let pkcs8 = Zeroizing::new([&PKCS8_PREFIX[..], secret].concat());
        let mut validation = Validation::new(Algorithm::EdDSA);
        validation.set_issuer(&[ISSUER_NAME]);
        validation.set_audience(&[ISSUER_NAME]);
        // Turn off the expiry check of `jsonwebtoken`. `verify` checks the token's expiry against
        // the time that its caller passes in.
        validation.validate_exp = false;
        Self {
            encoding_key: EncodingKey::from_ed_der(&pkcs8),
            decoding_key: DecodingKey::from_ed_der(public_key.as_bytes()),
            validation,
            secret_version,
        }
    }

    /// Issues a token for `account`.
    pub(crate) fn issue(&self, account: &str, last_deletion: u64, now_ms: u64) -> String {
        let claims = Claims {
            iss: ISSUER_NAME.to_owned(),
            aud: ISSUER_NAME.to_owned(),
            sub: account.to_owned(),
            exp: now_ms / 1000 + TOKEN_TTL_SECS,
            last_deletion,
        };
        jsonwebtoken::encode(&Header::new(Algorithm::EdDSA), &claims, &self.encoding_key)
            .expect("the signing key is a valid Ed25519 key")
    }

    /// Verifies an access token. Returns `None` if this cluster did not issue the token or if the
    /// token has expired.
    pub(crate) fn verify(&self, token: &str, now_ms: u64) -> Option<VerifiedToken> {
        let decoded =
            jsonwebtoken::decode::<Claims>(token, &self.decoding_key, &self.validation).ok()?;
        let Claims { sub, exp, last_deletion, .. } = decoded.claims;
        // `time_until` returns 0 if the expiry time is further away than a token's lifetime, so
        // such a token is rejected. Otherwise a token that was issued while the clock was set too
        // far ahead would stay valid for too long.
        let lifetime = std::time::Duration::from_secs(TOKEN_TTL_SECS);
        (time_until(exp.saturating_mul(1000), now_ms, lifetime) > 0).then(|| VerifiedToken {
            account: sub,
            issued_at: exp.saturating_sub(TOKEN_TTL_SECS),
            origin: TokenOrigin::Cluster { last_deletion, secret_version: self.secret_version },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_verifies_only_with_issuer_key_before_expiry() {
        let issuer = TokenIssuer::new(&[7; 32], 1);
        let token = issuer.issue("alice", 0, 1_000);
        assert_eq!(issuer.verify(&token, 1_000).unwrap().account, "alice");
        assert_eq!(issuer.verify(&token, 1_000 + TOKEN_TTL_SECS * 1000), None);
        assert_eq!(TokenIssuer::new(&[8; 32], 1).verify(&token, 1_000), None);
        assert_eq!(issuer.verify("x", 1_000), None);
    }

    #[test]
    fn token_issued_far_in_future_is_rejected() {
        let issuer = TokenIssuer::new(&[7; 32], 1);
        assert!(issuer.verify(&issuer.issue("alice", 0, 61_000), 1_000).is_some());
        assert_eq!(issuer.verify(&issuer.issue("alice", 0, 86_400_000), 1_000), None);
    }
}
