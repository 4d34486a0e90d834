//! The longest settings that radios and their apps keep.
//!
//! The firmware's sizes are in the `.options` files of its protobuf definitions, and include a
//! terminator. The Android app allows the same lengths, and the iOS app sometimes 1 byte less. The
//! apps cut off a longer value without a message, so each constant is the lowest of these limits.

/// Maximum length of `mqtt.address`, including the port. The firmware keeps 63 bytes.
pub const MAX_ADDRESS_BYTES: usize = 62;
/// Maximum length of `mqtt.password`. The firmware keeps 31 bytes.
pub const MAX_PASSWORD_BYTES: usize = 30;
/// Maximum length of a channel's name.
pub const MAX_CHANNEL_NAME_BYTES: usize = 11;
/// Maximum length of a node's long name. Firmware before 2.8 keeps 39 bytes.
pub const MAX_LONG_NAME_BYTES: usize = 24;

/// The reason why a radio cannot use a server's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The address would be cut off.
    #[error("radios and their apps keep only {MAX_ADDRESS_BYTES} bytes of the host and port")]
    TooLong,
    /// The host is neither a DNS name nor an IPv4 address. Radios take everything after the first
    /// colon as the port.
    #[error("radios accept only a DNS name or an IPv4 address")]
    InvalidHost,
}

/// Checks that `{host}:{port}` works as a radio's `mqtt.address`.
///
/// # Errors
/// Returns an [`AddressError`] if a radio would cut off or misread the address.
pub fn check_address(host: &str, port: u16) -> Result<(), AddressError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    if host.is_empty() || !host.bytes().all(is_allowed) {
        Err(AddressError::InvalidHost)
    } else if format!("{host}:{port}").len() > MAX_ADDRESS_BYTES {
        Err(AddressError::TooLong)
    } else {
        Ok(())
    }
}
