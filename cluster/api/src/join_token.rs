//! Single-use tokens that authorize a node to join the cluster.

use std::str::FromStr;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};

use crate::env::Entropy;

/// The prefix of every join token, which makes a leaked token easy to recognize.
const PREFIX: &str = "hgj1_";
const SECRET_BYTES: usize = 32;

/// A single-use token that lets a node join the cluster, or rejoin with an empty disk.
///
/// The metadata group stores only the token's hash. The token is never logged.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("JoinToken(…)")]
pub struct JoinToken(String);

/// The text is not a valid join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid join token: expected 48 characters starting with {PREFIX}")]
pub struct ParseJoinTokenError;

impl JoinToken {
    /// Generates a random token.
    pub fn new(entropy: &dyn Entropy) -> Self {
        let mut secret = [0; SECRET_BYTES];
        entropy.fill(&mut secret);
        Self(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(secret)))
    }

    /// Returns the secret token text. Show it to the operator only once.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns the BLAKE3 hash of the token text, which the metadata group stores.
    pub fn hash(&self) -> [u8; 32] {
        *blake3::hash(self.0.as_bytes()).as_bytes()
    }
}

impl FromStr for JoinToken {
    type Err = ParseJoinTokenError;

    fn from_str(text: &str) -> Result<Self, ParseJoinTokenError> {
        let text = text.trim();
        let secret = text.strip_prefix(PREFIX).ok_or(ParseJoinTokenError)?;
        let secret = URL_SAFE_NO_PAD.decode(secret).map_err(|_| ParseJoinTokenError)?;
        match secret.len() == SECRET_BYTES {
            true => Ok(Self(text.to_owned())),
            false => Err(ParseJoinTokenError),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FixedEntropy;

    impl Entropy for FixedEntropy {
        fn fill(&self, bytes: &mut [u8]) {
            bytes.fill(0xAB);
        }
    }

    #[test]
    fn token_round_trips_and_debug_hides_secret() {
        let token = JoinToken::new(&FixedEntropy);
        let text = token.expose().to_owned();
        assert_eq!(text, "hgj1_q6urq6urq6urq6urq6urq6urq6urq6urq6urq6urq6s");
        assert_eq!(format!(" {text}\n").parse(), Ok(token.clone()));
        assert!(!format!("{token:?}").contains("q6ur"));
        for invalid in ["", "hgj1_", &text[1..], &text[..text.len() - 1], &text.replace('q', "é")]
        {
            assert_eq!(invalid.parse::<JoinToken>(), Err(ParseJoinTokenError), "{invalid}");
        }
    }
}
