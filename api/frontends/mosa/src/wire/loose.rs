//! Conversions for values that a client sends in another JSON type than the documented one.
//!
//! A value is accepted only if it has one obvious meaning. Content is never converted.

use std::borrow::Cow;

use heliograph_server::exact_integer;
use serde::Deserialize;
use serde_json::value::RawValue;

/// A JSON string that borrows from the input unless it contains escape sequences.
#[derive(Deserialize)]
#[serde(transparent)]
pub(super) struct CowStr<'a>(#[serde(borrow)] pub(super) Cow<'a, str>);

/// Returns a string's content, or a number as the client wrote it. The number is not parsed, so an
/// id keeps all its digits even if it does not fit in 64 bits.
pub(super) fn text(value: &RawValue) -> Option<Cow<'_, str>> {
    let json = value.get();
    if json.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        return Some(json.into());
    }
    serde_json::from_str::<CowStr<'_>>(json).ok().map(|text| text.0)
}

/// Parses a non-negative integer. Some languages write integers as `7.0`, which is accepted too.
pub(crate) fn whole_number(text: &str) -> Option<u64> {
    text.parse().ok().or_else(|| u64::try_from(exact_integer(text.parse().ok()?)?).ok())
}

/// Parses `true`, `false`, 1 or 0, with or without quotes.
pub(super) fn boolean(value: &RawValue) -> Option<bool> {
    let text = text(value).unwrap_or(value.get().into());
    match whole_number(&text) {
        Some(number) => (number <= 1).then_some(number == 1),
        None => text.to_ascii_lowercase().parse().ok(),
    }
}

/// Returns the Base64 part of a `data:` URI (RFC 2397), or `text` itself if it is not such a URI.
pub(super) fn strip_data_uri(text: &str) -> &str {
    let payload = || {
        text.get(.."data:".len()).filter(|scheme| scheme.eq_ignore_ascii_case("data:"))?;
        let (header, payload) = text.split_once(',')?;
        let (_, encoding) = header.rsplit_once(';')?;
        encoding.eq_ignore_ascii_case("base64").then_some(payload)
    };
    payload().unwrap_or(text)
}
