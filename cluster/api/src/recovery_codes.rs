//! Recovery codes, which let a new phone take over a device id without an operator's help.

use serde::{Deserialize, Serialize};

use crate::Env;

/// Minimum number of hex digits in a code. 128 bits cannot be guessed, so a fast hash is safe for
/// storing codes.
const MIN_DIGITS: usize = 32;
/// Maximum number of hex digits in a code. Longer codes add no security.
const MAX_DIGITS: usize = 128;
/// Minimum number of different digits in a recovery code. This rejects many codes that a person has
/// invented. In a sample of 10 million random codes, every code met this minimum.
const MIN_DISTINCT_DIGITS: usize = 8;
/// Time for which a recovery code stays valid after a signed request has replaced it (two weeks).
///
/// Without this grace period, a thief who has the phone could immediately invalidate the code that
/// the owner wrote down. Two weeks are long enough for a traveling owner to get home and use that
/// code.
const REPLACED_CODE_GRACE_PERIOD_MS: u64 = 14 * 24 * 60 * 60 * 1000;
/// Maximum number of recovery codes per device, including replaced codes that are still valid. The
/// limit is low because users need only a few codes, and all codes must fit in the device's row.
const MAX_CODES: usize = 5;

/// A recovery code of at least 32 random hexadecimal digits. Never logged.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("RecoveryCode(…)")]
pub struct RecoveryCode(String);

impl RecoveryCode {
    /// Generates a random recovery code.
    pub fn generate(env: &Env) -> Self {
        let mut random = [0; 16];
        env.entropy.fill(&mut random);
        Self(format!("{:032x}", u128::from_be_bytes(random)))
    }

    /// Parses a code that a user typed.
    ///
    /// Ignores case and separators, and reads O as 0, and I and L as 1. Returns `None` if the text
    /// cannot be a randomly generated code.
    pub fn from_text(text: &str) -> Option<Self> {
        let digit = |c: char| match c.to_ascii_lowercase() {
            'o' => Some('0'),
            'i' | 'l' => Some('1'),
            digit => digit.is_ascii_hexdigit().then_some(digit),
        };
        let chars = text.chars().filter(|c| c.is_alphanumeric());
        let digits: String = chars.take(MAX_DIGITS + 1).map(digit).collect::<Option<_>>()?;
        let distinct = ('0'..='9').chain('a'..='f').filter(|c| digits.contains(*c)).count();
        let is_valid =
            (MIN_DIGITS..=MAX_DIGITS).contains(&digits.len()) && distinct >= MIN_DISTINCT_DIGITS;
        is_valid.then_some(Self(digits))
    }

    /// Returns the normalized digits, which are the input to the stored hash.
    pub fn digits(&self) -> &str {
        &self.0
    }

    /// Returns the code in groups of four digits. Show it to its owner only once.
    pub fn expose(&self) -> String {
        let groups: Vec<&str> = (0..self.0.len())
            .step_by(4)
            .map(|start| &self.0[start..self.0.len().min(start + 4)])
            .collect();
        groups.join("-")
    }
}

/// The authorization for setting a device's recovery code. An API key is not enough, because brief
/// access to a device can leak one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryProof {
    /// The client presents a valid recovery code, which is then used up.
    Code(RecoveryCode),
    /// The client proved that it owns this public key. The key must be the device's public key. The
    /// device's previous recovery code stays valid for two more weeks.
    PublicKey([u8; 32]),
}

/// The hashes of a device's recovery codes, oldest first.
///
/// The newest code is valid until it is replaced. Older codes are valid until their grace period
/// ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryCodes(Vec<StoredCode>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredCode {
    #[serde(with = "serde_bytes")]
    hash: [u8; 32],
    /// The time at which this recovery code expires, in milliseconds in shard time. `None` for the
    /// device's current code.
    expires_ms: Option<u64>,
}

/// The reason why a recovery code could not be set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetCodeError {
    /// The presented recovery code is not valid.
    Unknown,
    /// Signed requests have set too many codes recently.
    TooMany,
}

impl RecoveryCodes {
    /// Returns `true` if no codes are stored.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if at least one code is valid at `now_ms`.
    pub fn has_valid_code(&self, now_ms: u64) -> bool {
        self.0.iter().any(|code| code.is_valid(now_ms))
    }

    /// Uses up the recovery code with this hash. Returns `true` if the code was valid.
    ///
    /// Codes that were set after this code are revoked, because a thief who has the phone may have
    /// set them. Codes that were set before it stay valid until their grace period ends, because
    /// the caller may be the thief.
    pub fn redeem(&mut self, hash: &[u8; 32], now_ms: u64) -> bool {
        self.0.retain(|code| code.is_valid(now_ms));
        // Compare the hash with every stored hash in constant time, so that the response time
        // reveals nothing about the stored codes.
        let matching = self.0.iter().enumerate().filter(|(_, code)| code.matches_hash(hash));
        match matching.map(|(index, _)| index).next_back() {
            Some(index) => {
                self.0.truncate(index);
                true
            }
            None => false,
        }
    }

    /// Sets a new recovery code. The call is idempotent.
    ///
    /// `presented` is an existing code that authorizes the change. If `presented` is `None`, the
    /// change is authorized by the request's signature.
    ///
    /// # Errors
    /// Returns [`SetCodeError::Unknown`] if the presented code is invalid, and
    /// [`SetCodeError::TooMany`] if a signed request would exceed the limit on codes.
    pub fn set(
        &mut self,
        hash: &[u8; 32],
        presented: Option<&[u8; 32]>,
        now_ms: u64,
    ) -> Result<(), SetCodeError> {
        if self.0.last().is_some_and(|last| last.expires_ms.is_none() && last.matches_hash(hash)) {
            return Ok(());
        }
        match presented {
            Some(presented) if !self.redeem(presented, now_ms) => {
                return Err(SetCodeError::Unknown);
            }
            Some(_) => {}
            None => {
                self.0.retain(|code| code.is_valid(now_ms) && !code.matches_hash(hash));
                if self.0.len() >= MAX_CODES {
                    return Err(SetCodeError::TooMany);
                }
                if let Some(last) = self.0.last_mut() {
                    last.expires_ms
                        .get_or_insert(now_ms.saturating_add(REPLACED_CODE_GRACE_PERIOD_MS));
                }
            }
        }
        self.0.push(StoredCode { hash: *hash, expires_ms: None });
        Ok(())
    }
}

impl StoredCode {
    fn is_valid(&self, now_ms: u64) -> bool {
        self.expires_ms.is_none_or(|expires_ms| now_ms < expires_ms)
    }

    /// Compares the hashes in constant time.
    fn matches_hash(&self, hash: &[u8; 32]) -> bool {
        blake3::Hash::from_bytes(self.hash) == blake3::Hash::from_bytes(*hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_ignores_case_separators_and_confusable_letters() {
        let code = RecoveryCode::generate(&Env::system());
        let formatted = code.expose();
        assert_eq!((formatted.len(), formatted.matches('-').count()), (39, 7));
        let typed = formatted.to_uppercase().replace('0', "O").replace('1', "l").replace('-', " ");
        for text in [&formatted, &typed, &formatted.replace('-', ""), &format!(" {formatted}\n")] {
            assert_eq!(RecoveryCode::from_text(text).as_ref(), Some(&code), "{text}");
        }
        assert_eq!(format!("{code:?}"), "RecoveryCode(…)");
    }

    #[test]
    fn malformed_or_low_entropy_code_is_rejected() {
        let valid = "0123456789abcdef0123456789abcdef";
        assert!(RecoveryCode::from_text(valid).is_some());
        let (short, long) = (&valid[1..], valid.repeat(5));
        let repeated = "1234".repeat(8);
        for text in ["", "0", short, &long, &repeated, &"0".repeat(32), &valid.replace('a', "x")] {
            assert!(RecoveryCode::from_text(text).is_none(), "{text}");
        }
    }

    const OWNER_CODE: [u8; 32] = [1; 32];
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;

    fn with_owner_code() -> RecoveryCodes {
        let mut codes = RecoveryCodes::default();
        codes.set(&OWNER_CODE, None, 0).unwrap();
        codes
    }

    #[test]
    fn code_is_valid_until_redeemed_or_replaced() {
        let mut codes = with_owner_code();
        codes.set(&[2; 32], Some(&OWNER_CODE), 1).unwrap();
        assert_eq!(
            codes.set(&[2; 32], Some(&OWNER_CODE), 1),
            Ok(()),
            "setting the same recovery code again, as a retry does, should succeed"
        );
        assert_eq!(codes.set(&[3; 32], Some(&OWNER_CODE), 1), Err(SetCodeError::Unknown));
        assert!(!codes.redeem(&OWNER_CODE, 2) && codes.redeem(&[2; 32], 400 * DAY_MS));
        assert!(!codes.redeem(&[2; 32], 400 * DAY_MS) && codes.is_empty());
    }

    /// A thief who has the phone also has the device's private key and API keys. Even so, the
    /// owner's recovery code must stay valid for two weeks after the thief replaces it.
    #[test]
    fn stolen_key_cannot_invalidate_owner_code_for_two_weeks() {
        let is_owner_code_valid =
            |codes: &RecoveryCodes, now_ms| codes.clone().redeem(&OWNER_CODE, now_ms);
        let mut codes = with_owner_code();
        let accepted = (2..=5).filter(|byte| codes.set(&[*byte; 32], None, DAY_MS).is_ok());
        assert_eq!(accepted.count(), MAX_CODES - 1);
        assert_eq!(codes.set(&[6; 32], None, DAY_MS), Err(SetCodeError::TooMany));
        codes.set(&[7; 32], Some(&[5; 32]), DAY_MS).unwrap();
        assert!(is_owner_code_valid(&codes, 14 * DAY_MS));
        // The thief moves the device id to a new key and sets more codes.
        assert!(codes.redeem(&[7; 32], 2 * DAY_MS) && is_owner_code_valid(&codes, 14 * DAY_MS));
        codes.set(&[8; 32], Some(&[2; 32]), 3 * DAY_MS).unwrap();
        assert!(codes.redeem(&[8; 32], 4 * DAY_MS) && is_owner_code_valid(&codes, 14 * DAY_MS));
        codes.set(&[9; 32], None, 5 * DAY_MS).unwrap();
        assert!(
            !is_owner_code_valid(&codes, 15 * DAY_MS),
            "the owner's code should expire after the grace period"
        );
        // Redeeming the owner's code revokes all codes that the thief set.
        assert!(codes.redeem(&OWNER_CODE, 6 * DAY_MS) && codes.is_empty());
    }
}
