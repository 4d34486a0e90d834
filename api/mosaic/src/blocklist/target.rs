//! The targets of moderation actions: users, records and blobs.

use std::fmt;

use heliograph_mosaic_wire::{PublicKey, Reference};
use heliograph_server::{FieldError, Problem, RequestContext};

/// The target of a moderation action: a user, a record id or a blob hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ModerationTarget {
    User(PublicKey),
    Record(Reference),
    Blob([u8; 32]),
}

impl ModerationTarget {
    /// Parses the moderation target from the `key` parameter of the request path.
    pub(crate) fn from_request(ctx: &RequestContext) -> Result<Self, Problem> {
        let invalid = || {
            let detail =
                "must be a user's public key (mopub0…), a record id (moref0…) or a blob hash";
            vec![FieldError { field: "key", code: "invalid", detail: detail.into() }]
        };
        Ok(ctx.path_param("key").and_then(Self::parse).ok_or_else(invalid)?)
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let record = text.parse().ok().filter(|record: &Reference| record.as_address().is_none());
        let blob = hex::FromHex::from_hex(text).ok().map(Self::Blob);
        text.parse().map(Self::User).ok().or(record.map(Self::Record)).or(blob)
    }
}

impl fmt::Display for ModerationTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(key) => key.fmt(f),
            Self::Record(id) => id.fmt(f),
            Self::Blob(hash) => f.write_str(&hex::encode(hash)),
        }
    }
}
