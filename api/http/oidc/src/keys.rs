//! The public keys of an issuer, and the choice of the key for a token.

use jsonwebtoken::{
    DecodingKey, Header,
    jwk::{Jwk, PublicKeyUse},
};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// An issuer's public keys, as a JSON Web Key Set (JWKS, RFC 7517).
#[derive(Debug, Default, Deserialize)]
pub struct KeySet {
    #[serde(deserialize_with = "skip_unsupported_keys")]
    keys: Vec<Jwk>,
}

/// Reads a list of keys. A key in an unknown format must not make the other keys unusable.
fn skip_unsupported_keys<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Jwk>, D::Error> {
    let keys = Vec::<Value>::deserialize(deserializer)?;
    Ok(keys.into_iter().filter_map(|key| serde_json::from_value(key).ok()).collect())
}

impl KeySet {
    /// Returns `true` if the set has the key that `token` names. If it does not, the issuer may
    /// have rotated its keys.
    pub fn has_key_for(&self, token: &str) -> bool {
        jsonwebtoken::decode_header(token).is_ok_and(|header| self.find(&header).is_some())
    }

    /// Returns the signing key with the header's key id and algorithm, if there is exactly one.
    pub(crate) fn find(&self, header: &Header) -> Option<DecodingKey> {
        let is_candidate = |Jwk { common, .. }: &&Jwk| {
            (header.kid.is_none() || header.kid == common.key_id)
                && matches!(common.public_key_use, None | Some(PublicKeyUse::Signature))
                && common.key_algorithm.is_none_or(|algorithm| algorithm == header.alg.into())
        };
        let keys = self.keys.iter().filter(is_candidate);
        let keys = keys.filter_map(|key| DecodingKey::from_jwk(key).ok());
        let mut keys = keys.filter(|key| key.family() == header.alg.family());
        keys.next().filter(|_| keys.next().is_none())
    }
}
