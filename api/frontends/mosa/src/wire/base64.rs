//! Base64 encoding and decoding of message content.

use base64::{Engine as _, engine::general_purpose::STANDARD};
pub(crate) use heliograph_cluster_api::base64::decode;

/// Appends `bytes` to `out` as padded standard Base64.
pub(crate) fn encode_into(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + base64::encoded_len(bytes.len(), true).unwrap_or(0), 0);
    let written = STANDARD.encode_slice(bytes, &mut out[start..]).unwrap_or(0);
    debug_assert_eq!(start + written, out.len());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encode_into_appends_to_buffer() {
        let mut out = b"x".to_vec();
        encode_into(&[0xFB, 0xFF], &mut out);
        assert_eq!(out, b"x+/8=");
    }
}
