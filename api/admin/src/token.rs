//! The operators' token: a secret out of a file, kept as its hash.

use std::fmt;

use subtle::ConstantTimeEq as _;

/// The least length of a token: 32 characters of hexadecimal digits are 128 bits.
const MIN_TOKEN_CHARS: usize = 32;
/// The greatest.
const MAX_TOKEN_CHARS: usize = 512;

/// Why a text is no token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminTokenError {
    /// It is too short to be a secret, or too long.
    #[error(
        "an admin token has {MIN_TOKEN_CHARS} to {MAX_TOKEN_CHARS} characters; make one with `openssl rand -hex 32`"
    )]
    InvalidLength,
    /// It has characters that no header field carries.
    #[error("an admin token is one line of printable ASCII without spaces")]
    InvalidCharacters,
}

/// The operators' token, of which only the hash is kept.
#[derive(Clone)]
pub struct AdminToken(blake3::Hash);

impl fmt::Debug for AdminToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AdminToken(…)")
    }
}

impl AdminToken {
    /// Reads what a token file holds; white space around it does not count.
    ///
    /// # Errors
    /// When that is no token.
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

    /// Whether `offered` is it; takes as long for a near miss as for any other.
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
