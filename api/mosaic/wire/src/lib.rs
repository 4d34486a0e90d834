//! What Mosaic clients and servers say, as bytes: nothing here waits, sends or keeps anything.
//!
//! - `key`, `printable`: who signs, and how people write keys and references.
//! - `record`: what is published. `kind`, `tag`, `reference`, `timestamp`: its parts.
//! - `certificate`: how two ends of a connection know each other.
//! - `signature`: how all of it is signed.
//! - `schedule`: which other keys sign for a user.
//! - `bootstrap`: which servers a user has, and where a server is.
//! - `filter`: which records somebody asks for.
//! - `message`: what goes over a stream. The one place that knows the version of the wire.
//!
//! Layouts are those of the specification 0.8.0 (github.com/mikedilger/mosaic-spec), with the header of messages that its
//! later pages announce and all programs speak that exchange records; `docs/reference/mosaic.md` says what it leaves open.

mod bootstrap;
mod certificate;
mod filter;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod key;
mod key_schedule;
mod kind;
mod message;
mod printable;
mod record;
mod reference;
mod signature;
mod tag;
mod timestamp;
#[cfg(test)]
mod vector_tests;

pub use bootstrap::{
    Bootstrap, BootstrapKind, MAX_BOOTSTRAP_BYTES, ServerRole, ServerUsage, format_server_urls,
    parse_server_urls,
};
pub use certificate::{cert_public_key, self_signed_cert};
pub use filter::{Filter, FilterElement, FilterMatcher, MAX_FILTER_BYTES};
pub use key::{PublicKey, SecretKey, VerifyingKeyCache};
pub use key_schedule::{attested_subkeys, subkeys};
pub use kind::{DuplicateHandling, Kind, ReadAccess};
pub use message::{
    HEADER_BYTES, MAX_BLOB_BYTES, MAX_REFERENCES, MessageHeader, MosaicMessage, QueryId,
    ResultCode, VERSION,
};
pub use printable::ParsePrintableError;
pub use record::{InvalidRecord, MAX_RECORD_BYTES, Record, RecordDraft};
pub use reference::{RecordAddress, Reference};
pub use tag::{Tag, Tags};
pub use timestamp::Timestamp;

/// Bytes that are not what they should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("these bytes are no message of Mosaic")]
pub struct MalformedMessage;

/// What follows is at a multiple of eight bytes.
const fn padded_len(len: usize) -> usize {
    len.next_multiple_of(8)
}

/// The bytes at `from..from + N` of something whose length was looked at.
fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    bytes[offset..offset + N].try_into().expect("it is as long as it says")
}

/// Values of `NORMAL` bytes, back to back.
fn parse_items<const N: usize, T>(
    bytes: &[u8],
    parse: impl Fn([u8; N]) -> T,
) -> Result<Vec<T>, MalformedMessage> {
    let (chunks, rest) = bytes.as_chunks();
    if rest.is_empty() {
        Ok(chunks.iter().map(|value| parse(*value)).collect())
    } else {
        Err(MalformedMessage)
    }
}
