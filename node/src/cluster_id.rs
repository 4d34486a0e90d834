//! Parsing of cluster ids.

/// Parses a cluster id from 32 hexadecimal digits.
pub(crate) fn parse(text: &str) -> Option<[u8; 16]> {
    hex::decode(text).ok()?.try_into().ok()
}
