//! Links between the devices of one person.

use bytes::Bytes;

use crate::model::DeviceId;

/// One side of a link between two devices. Once both sides exist, the linked device gets a copy of
/// each message that this device receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceLink {
    /// The random id of this link between two devices. Both devices store the same id.
    pub id: u64,
    /// The linked device.
    pub device: DeviceId,
    /// A short prefix that is added to the content of each message that is copied to the linked
    /// device.
    pub content_prefix: Bytes,
    /// A few bytes of data that the other device supplied when the link was created. The cluster
    /// stores this data but does not interpret it.
    pub peer_data: Bytes,
}
