//! Links between the devices of one person.

use bytes::Bytes;

use crate::model::DeviceId;

/// One side of a link between two devices. Once both sides exist, the linked device gets a copy of
/// each message that this device receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceLink {
    /// The random link id, which is the same on both sides.
    pub id: u64,
    /// The linked device.
    pub device: DeviceId,
    /// A short prefix that is added to the content of each copied message.
    pub content_prefix: Bytes,
    /// Short, opaque data that the linked device sent when the link was created.
    pub peer_data: Bytes,
}
