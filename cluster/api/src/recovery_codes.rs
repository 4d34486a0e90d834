//! Recovery codes: with one, kept on paper, a new phone takes over a device's id without the operator.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Env;

/// Digits that a code has at least: 128 bits are beyond guessing, so that a quick hash of them says nothing.
const MIN_DIGITS: usize = 32;
/// And at most: more add nothing.
const MAX_DIGITS: usize = 128;
/// Different ones among them. Of ten million drawn codes not one has fewer; what somebody made up often does.
const MIN_DISTINCT_DIGITS: usize = 8;
/// How long a code counts after a signature put another one in its place: two weeks. Else a thief with the phone would
/// void at once what its owner has on paper; who is on a journey is home by then, and an old paper is not good for ever.
const REPLACED_CODE_GRACE_PERIOD_MS: u64 = 14 * 24 * 60 * 60 * 1000;
/// Codes of a device, those that end included: nobody has more papers, and all are in the device's row.
const MAX_CODES: usize = 5;

/// A recovery code: at least 32 hexadecimal digits that were drawn at random. Never logged.
#[derive(Clone, PartialEq, Eq)]
pub struct RecoveryCode(String);

impl RecoveryCode {
    /// A fresh one.
    pub fn generate(env: &Env) -> Self {
        let mut random = [0; 16];
        env.entropy.fill(&mut random);
        Self(format!("{:032x}", u128::from_be_bytes(random)))
    }

    /// Reads one as somebody typed it in: in capitals, in groups or not, with the letters O, I and L for digits. `None`
    /// for what cannot have been drawn.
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

    /// The digits, which are hashed.
    pub fn digits(&self) -> &str {
        &self.0
    }

    /// The text, to be shown once to its owner: in groups of four.
    pub fn expose(&self) -> String {
        let groups: Vec<&str> = (0..self.0.len())
            .step_by(4)
            .map(|start| &self.0[start..self.0.len().min(start + 4)])
            .collect();
        groups.join("-")
    }
}

impl fmt::Debug for RecoveryCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecoveryCode(…)")
    }
}

/// By what right a device gets another recovery code: an API key, which somebody may have had for a moment, is none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryProof {
    /// Who asks has a code that counts. It ends.
    Code(RecoveryCode),
    /// Who asks proved to have this public key, the device's. The code before goes on to count for two weeks.
    PublicKey([u8; 32]),
}

/// What a device's row keeps of its codes: their hashes, in the order in which they were set. The last one counts until
/// another takes its place, those before it until their time is over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryCodes(Vec<StoredCode>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredCode {
    #[serde(with = "serde_bytes")]
    hash: [u8; 32],
    /// Shard time; `None` for the last one as long as it counts.
    expires_ms: Option<u64>,
}

/// Why a device gets no other code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetCodeError {
    /// The code that was shown does not count.
    Unknown,
    /// Too many were set by signatures lately.
    TooMany,
}

impl RecoveryCodes {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one counts.
    pub fn has_valid_code(&self, now_ms: u64) -> bool {
        self.0.iter().any(|code| code.is_valid(now_ms))
    }

    /// Uses a code up, and ends all that were set after it: whoever set those may have stolen the phone. Those before it
    /// keep their time, since whoever uses this one may be the thief. Answers whether it counted.
    pub fn redeem(&mut self, hash: &[u8; 32], now_ms: u64) -> bool {
        self.0.retain(|code| code.is_valid(now_ms));
        // All are compared, and each in the same time.
        let matching = self.0.iter().enumerate().filter(|(_, code)| code.matches_hash(hash));
        match matching.map(|(index, _)| index).next_back() {
            Some(index) => {
                self.0.truncate(index);
                true
            }
            None => false,
        }
    }

    /// Sets another code: by right of one that counts, or of a signature for `None`. Repeating it changes nothing.
    ///
    /// # Errors
    /// See [`SetCodeError`].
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

    /// Takes the same time for every wrong hash.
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
        assert_eq!(codes.set(&[2; 32], Some(&OWNER_CODE), 1), Ok(()), "the answer was lost");
        assert_eq!(codes.set(&[3; 32], Some(&OWNER_CODE), 1), Err(SetCodeError::Unknown));
        assert!(!codes.redeem(&OWNER_CODE, 2) && codes.redeem(&[2; 32], 400 * DAY_MS));
        assert!(!codes.redeem(&[2; 32], 400 * DAY_MS) && codes.is_empty());
    }

    /// He has the phone, and with it the key and API keys.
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
        // He takes the id over to a key of his own, and goes on from there.
        assert!(codes.redeem(&[7; 32], 2 * DAY_MS) && is_owner_code_valid(&codes, 14 * DAY_MS));
        codes.set(&[8; 32], Some(&[2; 32]), 3 * DAY_MS).unwrap();
        assert!(codes.redeem(&[8; 32], 4 * DAY_MS) && is_owner_code_valid(&codes, 14 * DAY_MS));
        codes.set(&[9; 32], None, 5 * DAY_MS).unwrap();
        assert!(!is_owner_code_valid(&codes, 15 * DAY_MS), "its time is over");
        // The paper ends all that he set.
        assert!(codes.redeem(&OWNER_CODE, 6 * DAY_MS) && codes.is_empty());
    }
}
