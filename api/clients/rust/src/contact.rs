//! Contacts: a device's id and public encryption key, shared as a link, QR code or file.

use std::{fmt, str::FromStr};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use heliograph_cluster_api::model::DeviceId;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Prefix of every contact link.
const SCHEME: &str = "heliograph:contact/";

/// A device's id and public encryption key.
///
/// The text form is `heliograph:contact/ID/KEY`. The id is percent-encoded and the key is URL-safe
/// Base64, so the link needs no shell quoting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contact {
    /// The device id.
    pub device: DeviceId,
    /// The device's X25519 public encryption key.
    pub key: [u8; 32],
}

/// Error returned when a string is not a valid contact link. Such a link holds a device's id and
/// public encryption key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid contact: expected a link such as heliograph:contact/bob/…, as printed by \
     `heliograph contact show`"
)]
pub struct ParseContactError;

impl fmt::Display for Contact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = utf8_percent_encode(self.device.as_str(), NON_ALPHANUMERIC);
        write!(f, "{SCHEME}{id}/{}", URL_SAFE_NO_PAD.encode(self.key))
    }
}

impl FromStr for Contact {
    type Err = ParseContactError;

    fn from_str(text: &str) -> Result<Self, ParseContactError> {
        let parts = text.trim().strip_prefix(SCHEME).and_then(|parts| parts.split_once('/'));
        let (id, key) = parts.ok_or(ParseContactError)?;
        let id = percent_decode_str(id).decode_utf8().map_err(|_| ParseContactError)?;
        let key = URL_SAFE_NO_PAD.decode(key).map_err(|_| ParseContactError)?;
        Ok(Self {
            device: DeviceId::new(&id).map_err(|_| ParseContactError)?,
            key: key.try_into().map_err(|_| ParseContactError)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contact_round_trips_through_link() {
        for name in ["bob", "+49 30/1&key=2", "Алиса"] {
            let contact = Contact { device: DeviceId::new(name).unwrap(), key: [0xfb; 32] };
            let link = contact.to_string();
            assert!(link.is_ascii() && !link.contains(' '), "{link}");
            assert_eq!(format!("  {link}\n").parse(), Ok(contact));
        }
    }

    #[test]
    fn rejects_malformed_links() {
        let valid = Contact { device: DeviceId::new("bob").unwrap(), key: [1; 32] }.to_string();
        for text in
            ["", "bob", SCHEME, &valid[1..], &valid[..valid.len() - 1], &valid.replace("/bob", "")]
        {
            assert_eq!(text.parse::<Contact>(), Err(ParseContactError), "{text}");
        }
    }
}
