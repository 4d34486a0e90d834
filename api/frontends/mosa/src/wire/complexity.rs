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

/// Returns `true` if `json` has too many values or escape sequences. It need not be valid JSON.
pub(super) fn is_too_complex(json: &[u8]) -> bool {
    // Each value of valid JSON takes at least 2 bytes.
    json.len() > 2 * MAX_VALUES && scan(json).is_none()
}

fn scan(json: &[u8]) -> Option<()> {
    let (mut values, mut escapes) = (MAX_VALUES, MIN_ESCAPES + json.len() / BYTES_PER_ESCAPE);
    let (mut offset, mut is_in_string) = (0, false);
    while let Some(rest) = json.get(offset..) {
        let found = match is_in_string {
            true => memchr::memchr2(b'"', b'\\', rest),
            false => memchr::memchr3(b'"', b'[', b',', rest),
        };
        let Some(index) = found else { break };
        let is_escape = rest[index] == b'\\';
        values = values.checked_sub((!is_in_string).into())?;
        escapes = escapes.checked_sub(is_escape.into())?;
        is_in_string ^= rest[index] == b'"';
        offset += index + 1 + usize::from(is_escape);
    }
    Some(())
}
