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
mod kind;
mod message;
mod printable;
mod record;
mod reference;
mod schedule;
mod signature;
mod tag;
mod timestamp;
#[cfg(test)]
mod vectors_test;

pub use bootstrap::{About, BOOTSTRAP_BYTES_MAX, Bootstrap, Role, Used, read_places, write_places};
pub use certificate::{certificate, key_of};
pub use filter::{Element, FILTER_BYTES_MAX, Filter, Matcher};
pub use key::{LastSigner, PublicKey, SecretKey};
pub use kind::{Duty, Kind, Readers};
pub use message::{
    BLOB_BYTES_MAX, HEAD_BYTES, Head, Message, Outcome, QueryId, REFERENCES_MAX, VERSION,
};
pub use printable::NotPrintable;
pub use record::{Draft, Invalid, RECORD_BYTES_MAX, Record};
pub use reference::{Address, Reference};
pub use schedule::{attested, subkeys};
pub use tag::{Tag, Tags};
pub use timestamp::Timestamp;

/// Bytes that are not what they should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("these bytes are no message of Mosaic")]
pub struct Malformed;

/// What follows is at a multiple of eight bytes.
const fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(8)
}

/// The bytes at `from..from + N` of something whose length was looked at.
fn part<const N: usize>(bytes: &[u8], from: usize) -> [u8; N] {
    bytes[from..from + N].try_into().expect("it is as long as it says")
}

/// Values of `N` bytes, back to back.
fn values<const N: usize, T>(
    bytes: &[u8],
    read: impl Fn([u8; N]) -> T,
) -> Result<Vec<T>, Malformed> {
    let (values, rest) = bytes.as_chunks();
    if rest.is_empty() {
        Ok(values.iter().map(|value| read(*value)).collect())
    } else {
        Err(Malformed)
    }
}
