//! The first byte of everything nodes send each other: which part of the node it is for.

use bytes::{Buf, Bytes};
use serde::Serialize;

/// Raft's own calls.
pub(crate) const RAFT: u8 = 1;
/// Requests and notices of the relay (delivery).
pub(crate) const RELAY: u8 = 2;
/// Forming, joining, beats: between node actors.
pub(crate) const NODE: u8 = 3;
/// What operators ask, passed on between nodes.
pub(crate) const ADMIN: u8 = 4;
/// Pieces of blobs.
pub(crate) const BLOBS: u8 = 5;
/// Checks for rolled-back disks and diverged replicas.
pub(crate) const INTEGRITY: u8 = 6;

/// Splits the envelope from the body; `None` for an empty payload.
pub(crate) fn split(mut payload: Bytes) -> Option<(u8, Bytes)> {
    let tag = payload.try_get_u8().ok()?;
    Some((tag, payload))
}

/// A buffer that begins with `kind`, and has room for `capacity` more.
pub(crate) fn buffer(tag: u8, capacity: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(capacity + 1);
    bytes.push(tag);
    bytes
}

/// What `buffer` holds, then `version`, then `message` as positional MessagePack.
pub(crate) fn encode_into(mut buffer: Vec<u8>, version: u8, message: &impl Serialize) -> Bytes {
    buffer.push(version);
    rmp_serde::encode::write(&mut buffer, message).expect("plain data encodes into memory");
    buffer.into()
}
