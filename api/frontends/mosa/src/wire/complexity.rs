//! Limits the work of parsing one frame or request body.
//!
//! Parsing cannot be interrupted. One long string is parsed about as fast as it is copied, but the
//! same number of bytes in tiny values takes up to 100 times longer.

/// Maximum number of values in a frame or body. It allows a call frame of the largest size whose
/// data is an array of numbers.
const MAX_VALUES: usize = 65_536;
/// Number of escape sequences that any input may have, for texts in which every letter is escaped.
const MIN_ESCAPES: usize = 65_536;
/// Number of input bytes that allow one more escape sequence. Some encoders escape every
/// `/` and `+` in Base64, which are 1 of 32 characters, and some also add line breaks.
const BYTES_PER_ESCAPE: usize = 16;

/// The values and escape sequences that the rest of an input may contain.
pub(crate) struct ParseBudget {
    values: usize,
    escapes: usize,
}

impl ParseBudget {
    /// Creates the budget for an input of `bytes`.
    pub(crate) fn new(bytes: usize) -> Self {
        Self { values: MAX_VALUES, escapes: MIN_ESCAPES + bytes / BYTES_PER_ESCAPE }
    }

    /// Counts values and escape sequences. Returns `None` if the input has too many.
    pub(crate) fn spend(&mut self, values: usize, escapes: usize) -> Option<()> {
        self.values = self.values.checked_sub(values)?;
        self.escapes = self.escapes.checked_sub(escapes)?;
        Some(())
    }
}

/// Returns `true` if `json` exceeds its [`ParseBudget`]. The input need not be valid JSON.
pub(super) fn is_too_complex(json: &[u8]) -> bool {
    // Each value of valid JSON takes at least 2 bytes.
    json.len() > 2 * MAX_VALUES && scan(json).is_none()
}

fn scan(json: &[u8]) -> Option<()> {
    let (mut budget, mut offset, mut is_in_string) = (ParseBudget::new(json.len()), 0, false);
    while let Some(rest) = json.get(offset..) {
        let found = match is_in_string {
            true => memchr::memchr2(b'"', b'\\', rest),
            false => memchr::memchr3(b'"', b'[', b',', rest),
        };
        let Some(index) = found else { break };
        let is_escape = rest[index] == b'\\';
        budget.spend((!is_in_string).into(), is_escape.into())?;
        is_in_string ^= rest[index] == b'"';
        offset += index + 1 + usize::from(is_escape);
    }
    Some(())
}
