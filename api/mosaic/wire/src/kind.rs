//! What a record is: an application's number for it, and what servers have to do with it.

/// Eight bytes, written with the highest first: the application (4), its kind (2), and flags (2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Kind(pub u64);

/// How servers keep what comes to one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DuplicateHandling {
    /// All of it: addresses should differ.
    Unique,
    /// Nothing: whoever listens gets it.
    Ephemeral,
    /// The latest alone.
    Replaceable,
    /// All of it.
    Versioned,
}

/// Whom a record may be served to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadAccess {
    /// Its author.
    AuthorOnly,
    /// Those whom it notifies.
    Notified,
    /// Everybody.
    Public,
}

impl Kind {
    /// The keys that sign for a user, vouched for by the master key.
    pub const KEY_SCHEDULE: Self = Self(0x0000_0000_0001_000e);
    /// A short public text that begins a conversation.
    pub const MICROBLOG_ROOT: Self = Self(0x0000_0001_0001_001c);
    /// An author takes back what a server has. The payload is the server's key (32 bytes) and the ids or addresses of the
    /// records, back to back (48 each); without any it means all that was made until then. Not of the specification, which has nothing for it: Heliograph's own number.
    pub const WITHDRAWAL: Self = Self(0x9d3f_27c1_0001_0001);
    /// A user has the server tell in the DHT which servers they have: see [`Bootstrap::from_payload`](crate::Bootstrap::from_payload). Of
    /// the same kind as the one before.
    pub const BOOTSTRAP: Self = Self(0x9d3f_27c1_0002_0001);
    /// A public answer.
    pub const REPLY_COMMENT: Self = Self(0x0000_0001_0002_001c);

    /// Whose number it is.
    pub fn application_id(self) -> u32 {
        u32::try_from(self.0 >> 32).expect("32 bits are left")
    }

    /// How servers keep it.
    pub fn duplicate_handling(self) -> DuplicateHandling {
        match self.0 & 0b11 {
            0 => DuplicateHandling::Unique,
            1 => DuplicateHandling::Ephemeral,
            2 => DuplicateHandling::Replaceable,
            _ => DuplicateHandling::Versioned,
        }
    }

    /// Whom it may be served to; `None` where its flags say nothing that is in use.
    pub fn read_access(self) -> Option<ReadAccess> {
        match (self.0 >> 2) & 0b11 {
            0 => Some(ReadAccess::AuthorOnly),
            1 => Some(ReadAccess::Notified),
            2 => None,
            _ => Some(ReadAccess::Public),
        }
    }

    /// Whether its content is a text.
    pub fn is_printable(self) -> bool {
        self.0 & 0b1_0000 != 0
    }

    /// Whether no flag is set that has no meaning.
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
        assert_eq!(
            (root.application_id(), root.duplicate_handling()),
            (1, DuplicateHandling::Unique)
        );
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
