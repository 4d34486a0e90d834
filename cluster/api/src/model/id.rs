//! Identifiers that clients choose.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The longest device id, in bytes. MOSA ids are hashes or names; 128 bytes hold any of them.
pub const MAX_DEVICE_ID_BYTES: usize = 128;
/// The longest message id, in bytes. UUIDs take 36.
pub const MAX_MESSAGE_ID_BYTES: usize = 128;

/// Bytes of a mark: `~` and 16 digits.
const SUFFIX_BYTES: usize = 17;

/// The longest key of an entity, in bytes: any device's id is one.
pub const MAX_ENTITY_KEY_BYTES: usize = MAX_DEVICE_ID_BYTES;

/// Why a text is not an identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The text is empty.
    #[error("must not be empty")]
    Empty,
    /// The text is too long.
    #[error("must be at most {max_bytes} bytes")]
    TooLong {
        /// The limit.
        max_bytes: usize,
    },
    /// The text has a control character or white space at an end.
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
    // Most ids are plain, and each replica checks each.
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
            /// Checks `text`.
            ///
            /// # Errors
            /// When it is empty, too long, or has control characters.
            pub fn new(text: &str) -> Result<Self, IdError> {
                validate(text, $bytes_max)?;
                Ok(Self(Arc::from(text)))
            }

            /// The text.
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

        /// Identities never reach a log: only the length shows.
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({} bytes)"), self.0.len())
            }
        }
    };
}

id!(
    /// A device: a phone, a gateway, later a mesh node. It has one mailbox.
    DeviceId, MAX_DEVICE_ID_BYTES
);
id!(
    /// A message's id, chosen by its sender; unique per (sender, recipient). In a mailbox where another sender used it
    /// before, it bears a mark ([`MessageId::with_sender_suffix`]).
    MessageId, MAX_MESSAGE_ID_BYTES + SUFFIX_BYTES
);
id!(
    /// What names an entity within its kind.
    EntityKey, MAX_ENTITY_KEY_BYTES
);

impl MessageId {
    /// One that nobody had before: 128 random bits.
    ///
    /// # Panics
    /// When the operating system has no randomness.
    pub fn random() -> Self {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("the operating system has randomness");
        Self::new(&format!("{:032x}", u128::from_be_bytes(bytes))).expect("32 digits are an id")
    }
}

/// Recipients tell messages apart, and acknowledge them, by their ids alone. Where two senders use one id while the first
/// is remembered, the later message is shown with a mark of its sender, which nobody else can have put there: an id that
/// looks marked is marked again.
impl MessageId {
    /// The id with the mark of `sender`: `~` and the first 8 bytes of the BLAKE3 of its id, in hex.
    pub fn with_sender_suffix(&self, sender: &DeviceId) -> Self {
        let hash = blake3::hash(sender.as_str().as_bytes()).to_hex();
        let suffixed = format!("{}~{}", self.0, &hash[..SUFFIX_BYTES - 1]);
        // Senders' ids leave room for a mark.
        Self::new(&suffixed).unwrap_or_else(|_| self.clone())
    }

    /// The id with another mark of the same form: a number of its own.
    #[must_use]
    pub fn with_suffix(&self, suffix: u64) -> Self {
        Self::new(&format!("{}~{suffix:016x}", self.0)).unwrap_or_else(|_| self.clone())
    }

    /// The number that its mark is. None where it has no mark.
    pub fn suffix(&self) -> Option<u64> {
        self.without_suffix()?;
        u64::from_str_radix(self.0.rsplit_once('~')?.1, 16).ok()
    }

    /// The id without its mark: what its sender calls the message. None where it has no mark.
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
            assert_eq!(suffixed.without_suffix(), Some(id.clone()));
            let numbered = id.with_suffix(7);
            assert_eq!((numbered.suffix(), numbered.without_suffix()), (Some(7), Some(id)));
        }
        let already_suffixed = MessageId::new("1").unwrap().with_sender_suffix(&sender);
        assert_eq!(
            already_suffixed.with_sender_suffix(&sender).without_suffix(),
            Some(already_suffixed),
            "it looks marked already"
        );
        assert_eq!(MessageId::new("~0123456789abcdef").unwrap().without_suffix(), None);
    }
}
