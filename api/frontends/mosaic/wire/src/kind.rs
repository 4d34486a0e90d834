//! Record kinds, which identify a record's type and control how servers store and serve it.

/// A record kind, encoded as 8 big-endian bytes: application id (4), type within the application
/// (2) and flags (2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Kind(pub u64);

/// The policy for storing records that have the same address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DuplicateHandling {
    /// Servers store every record. Each record should have a different address.
    Unique,
    /// Servers store nothing, and deliver the record only to current subscribers.
    Ephemeral,
    /// Servers store only the latest record at each address.
    Replaceable,
    /// Servers store every version at each address.
    Versioned,
}

/// The set of clients that may read a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadAccess {
    /// Only the record's author may read it.
    AuthorOnly,
    /// Only the users in the record's notify tags may read it.
    Notified,
    /// Any client may read the record.
    Public,
}

impl Kind {
    /// Record kind for the list of subkeys that may sign for a user. The user's master key signs
    /// the record.
    pub const KEY_SCHEDULE: Self = Self(0x0000_0000_0001_000e);
    /// A short public post that starts a thread.
    pub const MICROBLOG_ROOT: Self = Self(0x0000_0001_0001_001c);
    /// An author's request to delete records from a server. This kind is a Heliograph extension to
    /// the specification.
    ///
    /// The payload is the server's key (32 bytes), followed by record ids or addresses (48 bytes
    /// each). An empty list deletes all of the author's records up to the timestamp of the request.
    pub const WITHDRAWAL: Self = Self(0x9d3f_27c1_0001_0001);
    /// A user's request that the server publish their server list in the DHT. This kind is a
    /// Heliograph extension. See [`Bootstrap::from_payload`](crate::Bootstrap::from_payload).
    pub const BOOTSTRAP: Self = Self(0x9d3f_27c1_0002_0001);
    /// A recipient's request to delete private messages. This kind is a Heliograph extension. See
    /// [`InboxRequest`](crate::InboxRequest).
    pub const INBOX_DELETE: Self = Self(0x9d3f_27c1_0003_0001);
    /// A user's request to block senders of private messages. This kind is a Heliograph extension.
    pub const INBOX_BLOCK: Self = Self(0x9d3f_27c1_0004_0001);
    /// A user's request to unblock senders. This kind is a Heliograph extension.
    pub const INBOX_UNBLOCK: Self = Self(0x9d3f_27c1_0005_0001);
    /// A public reply to another record.
    pub const REPLY_COMMENT: Self = Self(0x0000_0001_0002_001c);

    /// Returns `true` if a record of this kind is a request to the server, and is never stored.
    pub fn is_request(self) -> bool {
        matches!(
            self,
            Self::WITHDRAWAL
                | Self::BOOTSTRAP
                | Self::INBOX_DELETE
                | Self::INBOX_BLOCK
                | Self::INBOX_UNBLOCK
        )
    }

    /// Returns the storage policy for records of this kind that share an address.
    pub fn duplicate_handling(self) -> DuplicateHandling {
        match self.0 & 0b11 {
            0 => DuplicateHandling::Unique,
            1 => DuplicateHandling::Ephemeral,
            2 => DuplicateHandling::Replaceable,
            _ => DuplicateHandling::Versioned,
        }
    }

    /// Returns `true` if records of this kind are [`DuplicateHandling::Ephemeral`].
    pub fn is_ephemeral(self) -> bool {
        self.duplicate_handling() == DuplicateHandling::Ephemeral
    }

    /// Returns `true` if records of this kind are [`DuplicateHandling::Replaceable`].
    pub fn is_replaceable(self) -> bool {
        self.duplicate_handling() == DuplicateHandling::Replaceable
    }

    /// Returns the read access for this kind, or `None` if the flags hold a reserved value.
    pub fn read_access(self) -> Option<ReadAccess> {
        match (self.0 >> 2) & 0b11 {
            0 => Some(ReadAccess::AuthorOnly),
            1 => Some(ReadAccess::Notified),
            2 => None,
            _ => Some(ReadAccess::Public),
        }
    }

    /// Returns `true` if the payload is printable text.
    pub fn is_printable(self) -> bool {
        self.0 & 0b1_0000 != 0
    }

    /// Returns `true` if no reserved flags or flag values are used.
    pub(crate) fn has_valid_flags(self) -> bool {
        self.0 & 0xffe0 == 0 && self.read_access().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_encode_duplicate_handling_and_read_access() {
        let root = Kind::MICROBLOG_ROOT;
        assert_eq!(root.duplicate_handling(), DuplicateHandling::Unique);
        assert_eq!((root.read_access(), root.is_printable()), (Some(ReadAccess::Public), true));
        let schedule = Kind(0x0001_000e);
        assert_eq!(
            (schedule.duplicate_handling(), schedule.is_printable()),
            (DuplicateHandling::Replaceable, false)
        );
        assert_eq!(Kind(0b0001).read_access(), Some(ReadAccess::AuthorOnly));
        assert_eq!(Kind(0b0111).read_access(), Some(ReadAccess::Notified));
        assert!(
            root.has_valid_flags()
                && !Kind(0b1000).has_valid_flags()
                && !Kind(0b10_1100).has_valid_flags()
        );
    }
}
