//! Base64 decoding for values that clients send, shared by all frontends.

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};

const OPTIONAL_PADDING: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, OPTIONAL_PADDING);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, OPTIONAL_PADDING);

/// The text is not valid Base64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be Base64 (standard or URL-safe alphabet; line breaks are allowed, spaces are not)")]
pub struct InvalidBase64;

/// Decodes Base64 in the standard or the URL-safe alphabet, with or without padding.
///
/// Line breaks (CR and LF) are ignored, because MIME and PEM encoders insert them.
///
/// # Errors
/// Returns [`InvalidBase64`] for any other stray character, for mixed alphabets and for non-zero
/// trailing bits. Skipping a space would silently alter plain text that was sent by mistake, or a
/// `+` that was URL-decoded on the way.
pub fn decode(text: &str) -> Result<Vec<u8>, InvalidBase64> {
    let decode = |text: &str| STANDARD.decode(text).or_else(|_| URL_SAFE.decode(text));
    // Most clients send a single line, which is decoded without a copy.
    decode(text).or_else(|_| decode(&text.replace(['\r', '\n'], ""))).map_err(|_| InvalidBase64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_both_alphabets_with_optional_padding_and_line_breaks() {
        for text in ["+/8=", "+/8", "-_8=", "-_8", "+/\r\n8=", "-_\n8\n"] {
            assert_eq!(decode(text), Ok(vec![0xFB, 0xFF]), "{text:?}");
        }
        assert_eq!(decode(""), Ok(vec![]));
    }

    #[test]
    fn malformed_text_is_rejected() {
        for text in ["+_8=", "a", "ab=c", "====", "/9", "é", "ab=", "abc=="] {
            assert_eq!(decode(text), Err(InvalidBase64), "{text:?}");
        }
    }

    #[test]
    fn whitespace_other_than_line_breaks_is_rejected() {
        for text in ["hello bob", " aGk=", "aGk= ", "aG\tk=", "aG\x0ck=", "abc\u{a0}d", "aG\n k="] {
            assert_eq!(decode(text), Err(InvalidBase64), "{text:?}");
        }
    }
}
