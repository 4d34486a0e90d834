//! Tokens of web users: JSON Web Tokens (RFC 7519) that each node checks by itself.

use ed25519_dalek::SigningKey;
use heliograph_contracts::{
    Surroundings,
    entities::{ChangeError, Entities, EntityId, Row, Stop, time_until},
};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::{
    revocation::{TokenOrigin, VerifiedToken},
    rows::ISSUER,
};

/// How long a token counts: a browser signs in again by itself.
pub(crate) const TOKEN_SECONDS: u64 = 24 * 60 * 60;
/// Who issues them, and for what: a token of another part of the cluster is none here.
const NAME: &str = "heliograph-mesh";
/// An Ed25519 key in PKCS#8 is these bytes and the secret (RFC 8410).
const PKCS8: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// The row of a secret of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Secret(#[serde(with = "serde_bytes")] pub(crate) [u8; 32]);
impl Row for Secret {}

impl Secret {
    pub(crate) fn draw(surroundings: &Surroundings) -> Self {
        let mut drawn = [0; 32];
        surroundings.entropy.fill(&mut drawn);
        Self(drawn)
    }
}

#[derive(Serialize, Deserialize)]
struct Claims {
    iss: String,
    aud: String,
    sub: String,
    exp: u64,
    /// See [`TokenOrigin::Cluster`].
    last_deletion: Option<u64>,
}

/// Issues tokens, and knows them again.
pub(crate) struct Issuer {
    encoding: EncodingKey,
    decoding: DecodingKey,
    validation: Validation,
}

impl Issuer {
    /// With the cluster's key, which the first node that needs it draws.
    pub(crate) async fn find(
        entities: &Entities,
        surroundings: &Surroundings,
        deadline: Instant,
    ) -> Result<Self, ChangeError<Stop>> {
        let entity = EntityId::new(ISSUER, "mesh").expect("a word is a key");
        let Secret(secret) =
            entities.drawn(&entity, deadline, || Secret::draw(surroundings)).await?;
        Ok(Self::new(&secret))
    }

    fn new(secret: &[u8; 32]) -> Self {
        let public = SigningKey::from_bytes(secret).verifying_key();
        let pkcs8 = Zeroizing::new([&PKCS8[..], secret].concat());
        let mut validation = Validation::new(Algorithm::EdDSA);
        validation.set_issuer(&[NAME]);
        validation.set_audience(&[NAME]);
        // By our own clock.
        validation.validate_exp = false;
        Self {
            encoding: EncodingKey::from_ed_der(&pkcs8),
            decoding: DecodingKey::from_ed_der(public.as_bytes()),
            validation,
        }
    }

    /// A token for an account.
    pub(crate) fn issue(&self, account: &str, last_deletion: u64, now_ms: u64) -> String {
        let claims = Claims {
            iss: NAME.to_owned(),
            aud: NAME.to_owned(),
            sub: account.to_owned(),
            exp: now_ms / 1000 + TOKEN_SECONDS,
            last_deletion: Some(last_deletion),
        };
        jsonwebtoken::encode(&Header::new(Algorithm::EdDSA), &claims, &self.encoding)
            .expect("the key is one of Ed25519")
    }

    /// Verifies a token. Returns `None` unless this cluster issued it and it has not expired.
    pub(crate) fn verify(&self, token: &str, now_ms: u64) -> Option<VerifiedToken> {
        let read = jsonwebtoken::decode::<Claims>(token, &self.decoding, &self.validation).ok()?;
        let Claims { sub, exp, last_deletion, .. } = read.claims;
        // A token that was issued while the clock was ahead must not be valid for that much longer.
        let lifetime = std::time::Duration::from_secs(TOKEN_SECONDS);
        (time_until(exp.saturating_mul(1000), now_ms, lifetime) > 0).then(|| VerifiedToken {
            account: sub,
            issued_at: exp.saturating_sub(TOKEN_SECONDS),
            origin: TokenOrigin::Cluster { last_deletion },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_for_one_account_until_its_time_is_over() {
        let issuer = Issuer::new(&[7; 32]);
        let token = issuer.issue("alice", 0, 1_000);
        assert_eq!(issuer.verify(&token, 1_000).unwrap().account, "alice");
        assert_eq!(issuer.verify(&token, 1_000 + TOKEN_SECONDS * 1000), None);
        assert_eq!(Issuer::new(&[8; 32]).verify(&token, 1_000), None);
        assert_eq!(issuer.verify("x", 1_000), None);
    }

    #[test]
    fn token_issued_under_a_clock_that_was_ahead_is_rejected() {
        let issuer = Issuer::new(&[7; 32]);
        assert!(issuer.verify(&issuer.issue("alice", 0, 61_000), 1_000).is_some());
        assert_eq!(issuer.verify(&issuer.issue("alice", 0, 86_400_000), 1_000), None);
    }
}
