//! The admin token, which is read from a file and kept in memory only as a hash.

use subtle::ConstantTimeEq as _;

/// Minimum token length. 32 hexadecimal digits hold 128 bits.
const MIN_TOKEN_CHARS: usize = 32;
/// Maximum token length.
const MAX_TOKEN_CHARS: usize = 512;

/// The reason that a string is not a valid admin token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminTokenError {
    /// The token is too short to be secure, or too long.
    #[error(
        "the admin token must have {MIN_TOKEN_CHARS} to {MAX_TOKEN_CHARS} characters; generate \
         one with `openssl rand -hex 32`"
    )]
    InvalidLength,
    /// The token contains characters that cannot be sent in an HTTP header.
    #[error("the admin token must be one line of printable ASCII without spaces")]
    InvalidCharacters,
}

/// The bearer token for the admin API. Only its hash is kept in memory.
#[derive(Clone, derive_more::Debug)]
#[debug("AdminToken(…)")]
pub struct AdminToken(blake3::Hash);

impl AdminToken {
    /// Parses the contents of a token file, ignoring surrounding whitespace.
    ///
    /// # Errors
    /// Returns an [`AdminTokenError`] if the token has an invalid length or invalid characters.
    pub fn from_text(text: &str) -> Result<Self, AdminTokenError> {
        let text = text.trim();
        if !(MIN_TOKEN_CHARS..=MAX_TOKEN_CHARS).contains(&text.len()) {
            return Err(AdminTokenError::InvalidLength);
        }
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(AdminTokenError::InvalidCharacters);
        }
        Ok(Self(blake3::hash(text.as_bytes())))
    }

    /// Returns `true` if `candidate` matches the token. The comparison takes constant time.
    pub(crate) fn verify(&self, candidate: &str) -> bool {
        blake3::hash(candidate.as_bytes()).as_bytes().ct_eq(self.0.as_bytes()).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_token_verifies() {
        let text = "0123456789abcdef".repeat(2);
        let token = AdminToken::from_text(&format!("{text}\n")).unwrap();
        assert!(token.verify(&text));
        assert!(
            !token.verify(&text[1..]) && !token.verify("") && !token.verify(&text.to_uppercase())
        );
        assert_eq!(format!("{token:?}"), "AdminToken(…)");
    }

    #[test]
    fn rejects_invalid_length_and_characters() {
        let parse = |text: &str| AdminToken::from_text(text).map(drop);
        assert_eq!(parse(""), Err(AdminTokenError::InvalidLength));
        assert_eq!(parse(&"x".repeat(31)), Err(AdminTokenError::InvalidLength));
        assert_eq!(parse(&"x".repeat(513)), Err(AdminTokenError::InvalidLength));
        assert_eq!(parse(&"x ".repeat(20)), Err(AdminTokenError::InvalidCharacters));
        assert_eq!(parse(&"ä".repeat(20)), Err(AdminTokenError::InvalidCharacters));
    }
}
