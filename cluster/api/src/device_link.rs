//! Links between the devices of one person.

use bytes::Bytes;

use crate::model::DeviceId;

/// A device's side of a link: the other device gets a copy of each message that this one gets. It takes both sides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceLink {
    /// The number that both sides have. Random.
    pub id: u64,
    /// The other device.
    pub device: DeviceId,
    /// What stands before the content of each copy. Short.
    pub content_prefix: Bytes,
    /// What the other one told this one when they were linked. Opaque, and short.
    pub peer_data: Bytes,
}
