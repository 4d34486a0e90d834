//! What can be hidden.

use std::fmt;

use heliograph_mosaic_wire::{PublicKey, Reference};
use heliograph_server::{Call, FieldError, Problem};

/// A user, a record by its id, or a blob by its hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    User(PublicKey),
    Record(Reference),
    Blob([u8; 32]),
}

impl Name {
    /// What the path of a request names.
    pub(crate) fn of(call: &Call) -> Result<Self, Problem> {
        let wrong = || {
            let detail = "must be a user (mopub0…), a record's id (moref0…) or a blob's hash";
            vec![FieldError { field: "key", code: "invalid", detail: detail.into() }]
        };
        Ok(call.parameter("key").and_then(Self::read).ok_or_else(wrong)?)
    }

    pub(super) fn read(text: &str) -> Option<Self> {
        let record = text.parse().ok().filter(|record: &Reference| record.address().is_none());
        let blob = hex::FromHex::from_hex(text).ok().map(Self::Blob);
        text.parse().map(Self::User).ok().or(record.map(Self::Record)).or(blob)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(key) => key.fmt(f),
            Self::Record(id) => id.fmt(f),
            Self::Blob(hash) => f.write_str(&hex::encode(hash)),
        }
    }
}
