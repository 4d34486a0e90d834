//! Identifiers that clients choose.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use utoipa::ToSchema;

/// Maximum length of a device id, in bytes. This is enough for the hashes and names that MOSA uses
/// as ids.
pub const MAX_DEVICE_ID_BYTES: usize = 128;
/// Maximum length of a message id, in bytes. A UUID needs 36.
pub const MAX_MESSAGE_ID_BYTES: usize = 128;

/// Length of a message id suffix, which is `~` followed by 16 hex digits.
const SUFFIX_BYTES: usize = 17;

/// Maximum length of an entity key, in bytes. Every device id is a valid entity key.
pub const MAX_ENTITY_KEY_BYTES: usize = MAX_DEVICE_ID_BYTES;

/// The reason why a text is not a valid identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The text is empty.
    #[error("must not be empty")]
    Empty,
    /// The text is too long.
    #[error("must be at most {max_bytes} bytes")]
    TooLong {
        /// The maximum length in bytes.
        max_bytes: usize,
    },
    /// The text contains a control character.
    #[error("must not contain control characters")]
    ControlCharacter,
}

fn validate(text: &str, max_bytes: usize) -> Result<(), IdError> {
    if text.is_empty() {
        return Err(IdError::Empty);
    }
    if text.len() > max_bytes {
        return Err(IdError::TooLong { max_bytes });
    }
    // Use a fast path for ASCII, because every replica validates every id.
    let is_printable_ascii = text.bytes().all(|byte| (b' '..0x7F).contains(&byte));
    if !is_printable_ascii && text.chars().any(char::is_control) {
        return Err(IdError::ControlCharacter);
    }
    Ok(())
}

macro_rules! id {
    ($(#[$meta:meta])* $name:ident, $bytes_max:expr) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates `text` and creates an identifier from it.
            ///
            /// # Errors
            /// Fails if the text is empty, is too long, or contains control characters.
            pub fn new(text: &str) -> Result<Self, IdError> {
                validate(text, $bytes_max)?;
                Ok(Self(Arc::from(text)))
            }

            /// Returns the identifier as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Visitor;
                impl de::Visitor<'_> for Visitor {
                    type Value = $name;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str("an identifier")
                    }
                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$name, E> {
                        $name::new(text).map_err(E::custom)
                    }
                }
                deserializer.deserialize_str(Visitor)
            }
        }

        /// Prints only the length, so that identifiers never appear in logs.
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({} bytes)"), self.0.len())
            }
        }
    };
}

id!(
    /// The id of a device, such as a phone or a gateway. Each device has one mailbox.
    #[derive(ToSchema)]
    #[schema(as = Id, value_type = String, format = "id", min_length = 1, max_length = 128)]
    #[schema(examples("alice"))]
    DeviceId,
    MAX_DEVICE_ID_BYTES
);
id!(
    /// A message id, chosen by the sender and unique per sender and recipient.
    ///
    /// If another sender has already used the id in the same mailbox, the id gets a suffix
    /// ([`MessageId::with_sender_suffix`]).
    #[derive(ToSchema)]
    #[schema(as = ShownId, value_type = String, format = "id", min_length = 1, max_length = 145)]
    #[schema(description = "The id of a message in its mailbox. This is the sender's id, with a \
        suffix if another sender has already used the same id.")]
    MessageId,
    MAX_MESSAGE_ID_BYTES + SUFFIX_BYTES
);
id!(
    /// The key that identifies an entity within its kind.
    EntityKey,
    MAX_ENTITY_KEY_BYTES
);

impl MessageId {
    /// Generates a unique id from 128 random bits.
    ///
    /// # Panics
    /// Panics if the operating system's random number generator fails.
    pub fn random() -> Self {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes)
            .expect("the operating system's random number generator is available");
        Self::new(&format!("{:032x}", u128::from_be_bytes(bytes)))
            .expect("32 hex digits are a valid message id")
    }
}

/// Suffixes that keep message ids unique within a mailbox.
///
/// Recipients identify and acknowledge messages only by id. If two senders use the same id within
/// the deduplication window, the later message gets a suffix derived from its sender. A sender
/// cannot forge a suffix: if the id that it chose already looks as if it had a suffix, a second
/// suffix is appended.
impl MessageId {
    /// Returns the id with a suffix for `sender`: `~` and the first 8 bytes of the BLAKE3 hash of
    /// the sender's id, in hex.
    pub fn with_sender_suffix(&self, sender: &DeviceId) -> Self {
        let hash = blake3::hash(sender.as_str().as_bytes()).to_hex();
        let suffixed = format!("{}~{}", self.0, &hash[..SUFFIX_BYTES - 1]);
        // The length limit for client-chosen ids leaves space for a suffix.
        Self::new(&suffixed).unwrap_or_else(|_| self.clone())
    }

    /// Returns the id that the sender chose, or `None` if this id has no suffix.
    pub fn without_suffix(&self) -> Option<Self> {
        let (id, suffix) = self.0.rsplit_once('~')?;
        let is_suffix = suffix.len() == SUFFIX_BYTES - 1
            && suffix.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        is_suffix.then(|| Self::new(id).ok()).flatten()
    }
}

impl From<&DeviceId> for EntityKey {
    fn from(device: &DeviceId) -> Self {
        Self(Arc::clone(&device.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suffix_round_trips_and_fits_longest_id() {
        let sender = DeviceId::new("alice").unwrap();
        for id in ["1".to_owned(), "a~b".to_owned(), "m".repeat(MAX_MESSAGE_ID_BYTES)] {
            let id = MessageId::new(&id).unwrap();
            assert_eq!(id.without_suffix(), None);
            let suffixed = id.with_sender_suffix(&sender);
            assert_eq!(suffixed.without_suffix(), Some(id));
        }
        let already_suffixed = MessageId::new("1").unwrap().with_sender_suffix(&sender);
        assert_eq!(
            already_suffixed.with_sender_suffix(&sender).without_suffix(),
            Some(already_suffixed),
            "a message id that already has a suffix should get a second suffix"
        );
        assert_eq!(MessageId::new("~0123456789abcdef").unwrap().without_suffix(), None);
    }
}
