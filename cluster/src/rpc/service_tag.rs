//! Service tags. The first byte of each request or notice between nodes selects the service that
//! handles it.

use bytes::{Buf, Bytes};
use serde::Serialize;

/// Service tag for Raft RPCs.
pub(crate) const RAFT: u8 = 1;
/// Service tag for relay requests and notices.
pub(crate) const RELAY: u8 = 2;
/// Service tag for bootstrap, join and heartbeat messages.
pub(crate) const NODE: u8 = 3;
/// Service tag for admin requests forwarded between nodes.
pub(crate) const ADMIN: u8 = 4;
/// Service tag for blob chunk requests.
pub(crate) const BLOBS: u8 = 5;
/// Service tag for disk rollback and replica divergence checks.
pub(crate) const INTEGRITY: u8 = 6;
/// Service tag for the progress of shard splits.
pub(crate) const SPLITS: u8 = 7;

/// Splits a payload into its service tag and body. Returns `None` if the payload is empty.
pub(crate) fn split(mut payload: Bytes) -> Option<(u8, Bytes)> {
    let tag = payload.try_get_u8().ok()?;
    Some((tag, payload))
}

/// Returns a buffer that starts with `tag` and has room for `capacity` more bytes.
pub(crate) fn buffer(tag: u8, capacity: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(capacity + 1);
    bytes.push(tag);
    bytes
}

/// Appends `version` and then `message`, as positional MessagePack, to `buffer`.
pub(crate) fn encode_into(mut buffer: Vec<u8>, version: u8, message: &impl Serialize) -> Bytes {
    buffer.push(version);
    rmp_serde::encode::write(&mut buffer, message)
        .expect("encoding plain data into memory cannot fail");
    buffer.into()
}
