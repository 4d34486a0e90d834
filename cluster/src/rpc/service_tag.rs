//! Service tags. The first byte of each request or notice between nodes selects its format.

/// Service tag for Raft RPCs.
pub(crate) const RAFT: u8 = 1;
/// Service tag for all other requests. See [`super::Request`].
pub(crate) const REQUEST: u8 = 2;
/// Service tag for heartbeats.
pub(crate) const HEARTBEAT: u8 = 3;
/// Service tag for notices about deliveries, calls and storage usage.
pub(crate) const NOTICE: u8 = 4;

/// Returns a buffer that starts with `tag` and has room for `capacity` more bytes.
pub(crate) fn buffer(tag: u8, capacity: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(capacity + 1);
    bytes.push(tag);
    bytes
}
