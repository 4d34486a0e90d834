//! Validation of key packages and other binary values.

use heliograph_mosa_wire::key_packages::Opaque;
use heliograph_server::FieldError;

use crate::wire::{
    base64,
    fields::{JsonObject, field_error},
    loose::CowStr,
};

/// Maximum size of a key package or a record. A package with a post-quantum key needs about
/// 3 KiB, and 100 packages of this size fit in one transaction.
pub(crate) const MAX_OPAQUE_BYTES: usize = 4 * 1024;

/// Parses an optional Base64 field.
pub(crate) fn parse_optional(
    object: &JsonObject<'_>,
    name: &'static str,
) -> Result<Option<Opaque>, FieldError> {
    let text = object.optional::<CowStr<'_>>(name, "must be a string")?;
    text.map(|text| decode(name, &text.0)).transpose()
}

/// Parses a required Base64 field of any size.
pub(crate) fn parse_bytes(
    object: &JsonObject<'_>,
    name: &'static str,
) -> Result<bytes::Bytes, FieldError> {
    match object.base64(name)? {
        bytes if bytes.is_empty() => Err(field_error(name, "invalid", "must not be empty")),
        bytes => Ok(bytes.into()),
    }
}

/// Parses an array of Base64 strings. A missing array counts as empty.
pub(crate) fn parse_list(
    object: &JsonObject<'_>,
    name: &'static str,
) -> Result<Vec<Opaque>, FieldError> {
    let texts = object.optional::<Vec<CowStr<'_>>>(name, "must be a list of strings")?;
    texts.iter().flatten().map(|text| decode(name, &text.0)).collect()
}

fn decode(name: &'static str, text: &str) -> Result<Opaque, FieldError> {
    let bytes =
        base64::decode(text).map_err(|error| field_error(name, "invalid", error.to_string()))?;
    match bytes.len() {
        0 => Err(field_error(name, "invalid", "must not be empty")),
        1..=MAX_OPAQUE_BYTES => Ok(Opaque(bytes.into())),
        _ => {
            let detail = format!("must be at most {MAX_OPAQUE_BYTES} bytes");
            Err(field_error(name, "too_long", detail))
        }
    }
}
