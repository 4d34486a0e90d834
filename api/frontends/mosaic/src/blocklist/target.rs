//! The targets of moderation actions: users, records, kinds and blobs.

use axum::extract::FromRequestParts;
use heliograph_mosaic_wire::{Kind, PublicKey, Reference};
use heliograph_server::{Path, Problem};
use http::request::Parts;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::admin_api::{invalid, parse_kind};

/// The target of a moderation action: a key, a record id, an address, a kind or a blob hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub(crate) enum ModerationTarget {
    User(PublicKey),
    Record(Reference),
    /// All past and future versions at a record address.
    Address(Reference),
    #[display("{:016x}", _0.0)]
    Kind(Kind),
    #[display("{}", hex::encode(_0))]
    Blob([u8; 32]),
}

impl ModerationTarget {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let record = text.parse().ok().map(|reference: Reference| match reference.as_address() {
            Some(_) => Self::Address(reference),
            None => Self::Record(reference),
        });
        let blob = hex::FromHex::from_hex(text).ok().map(Self::Blob);
        text.parse().map(Self::User).ok().or(record).or(parse_kind(text).map(Self::Kind)).or(blob)
    }
}

/// The path parameter from which a [`ModerationTarget`] is extracted.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct TargetPath {
    /// A public key (`mopub0…`), a record id or address (`moref0…`), a record kind as 16
    /// hexadecimal digits, or a blob's hash in hexadecimal.
    key: String,
}

impl<S: Send + Sync> FromRequestParts<S> for ModerationTarget {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let Path(TargetPath { key }) = Path::from_request_parts(parts, state).await?;
        let detail = "must be a public key (mopub0…), a record id or address (moref0…), a record \
                      kind (16 hexadecimal digits) or a blob hash (64 hexadecimal digits)";
        Self::parse(&key).ok_or_else(|| invalid("key", detail))
    }
}
