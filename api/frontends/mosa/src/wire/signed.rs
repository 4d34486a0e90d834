//! Validation of keys, digests and signed records.

use std::str::FromStr;

use bytes::Bytes;
use heliograph_server::{FieldError, Problem};

use crate::{
    codes,
    wire::fields::{JsonObject, field_error},
};

/// Parses the text form of a key or a digest.
pub(crate) fn parse_text<T: FromStr>(name: &'static str, text: &str) -> Result<T, FieldError> {
    text.parse().map_err(|_| field_error(name, "invalid", "must be 32 bytes in unpadded base64url"))
}

/// Parses a required field with a key or a digest.
pub(crate) fn parse_field<T: FromStr>(
    object: &JsonObject<'_>,
    name: &'static str,
) -> Result<T, FieldError> {
    parse_text(name, &object.encoded(name)?)
}

pub(crate) fn invalid_record(error: heliograph_roster::Error) -> Problem {
    Problem::from(codes::INVALID_RECORD).detail(format!("Invalid record: {error}"))
}

/// Decodes records on a blocking thread, because each has up to three signatures.
pub(crate) async fn verify_all<T: Send + 'static>(
    records: Vec<Bytes>,
    decode: fn(&[u8]) -> Result<T, heliograph_roster::Error>,
) -> Result<Vec<T>, Problem> {
    let verify = move || records.iter().map(|record| decode(record)).collect::<Result<_, _>>();
    heliograph_server::cpu::run_blocking(verify).await.map_err(invalid_record)
}
