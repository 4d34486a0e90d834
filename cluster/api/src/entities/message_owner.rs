//! The prefix that passes a storage owner to the handler of an entity message.

use bytes::Bytes;

use crate::storage::StorageOwner;

/// The first byte of a stored message that names its owner. No encoded row starts with this byte.
const OWNER_MARKER: u8 = 0;

/// Prefixes an encoded message with its owner.
pub(super) fn with_owner(owner: StorageOwner, body: &[u8]) -> Bytes {
    let owner = rmp_serde::to_vec(&owner).expect("encoding integers into memory cannot fail");
    [&[OWNER_MARKER], &owner[..], body].concat().into()
}

/// Returns the owner and the encoded message, or `None` if the message has no owner.
pub fn split_owner(stored: &[u8]) -> Option<(StorageOwner, &[u8])> {
    let mut rest = stored.strip_prefix(&[OWNER_MARKER])?;
    Some((rmp_serde::from_read(&mut rest).ok()?, rest))
}
