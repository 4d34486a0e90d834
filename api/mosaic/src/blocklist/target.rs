//! The targets of moderation actions: users, records and blobs.

use std::fmt;

use axum::extract::FromRequestParts;
use heliograph_mosaic_wire::{PublicKey, Reference};
use heliograph_server::{Path, Problem};
use http::request::Parts;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::admin_api::invalid;

/// The target of a moderation action: a user, a record id or a blob hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ModerationTarget {
    User(PublicKey),
    Record(Reference),
    Blob([u8; 32]),
}

impl ModerationTarget {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let record = text.parse().ok().filter(|record: &Reference| record.as_address().is_none());
        let blob = hex::FromHex::from_hex(text).ok().map(Self::Blob);
        text.parse().map(Self::User).ok().or(record.map(Self::Record)).or(blob)
    }
}

/// The path parameter from which a [`ModerationTarget`] is extracted.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct TargetPath {
    /// A user's public key (`mopub0…`), a record id (`moref0…`), or a blob's hash in hexadecimal.
    key: String,
}

impl<S: Send + Sync> FromRequestParts<S> for ModerationTarget {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let Path(TargetPath { key }) = Path::from_request_parts(parts, state).await?;
        let detail = "must be a user's public key (mopub0…), a record id (moref0…) or a blob hash";
        Self::parse(&key).ok_or_else(|| invalid("key", detail))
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
