//! The text form of keys and references: a type prefix followed by z-base-32, without a checksum.

use std::sync::LazyLock;

use data_encoding::{Encoding, Specification};

static Z_BASE_32: LazyLock<Encoding> = LazyLock::new(|| {
    let mut specification = Specification::new();
    specification.symbols.push_str("ybndrfg8ejkmcpqxot1uwisza345h769");
    specification.encoding().expect("the alphabet has 32 distinct symbols")
});

/// The error returned when a string is not a valid key or reference. Holds the expected prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a complete key or reference starting with `{0}`")]
pub struct ParsePrintableError(pub &'static str);

pub(crate) fn encode(prefix: &str, bytes: &[u8]) -> String {
    let mut text = prefix.to_owned();
    Z_BASE_32.encode_append(bytes, &mut text);
    text
}

pub(crate) fn decode<const N: usize>(
    prefix: &'static str,
    text: &str,
) -> Result<[u8; N], ParsePrintableError> {
    let digits = text.strip_prefix(prefix).ok_or(ParsePrintableError(prefix))?;
    let bytes = Z_BASE_32.decode(digits.as_bytes()).map_err(|_| ParsePrintableError(prefix))?;
    bytes.try_into().map_err(|_| ParsePrintableError(prefix))
}
