//! What an operator grants a single device.

use serde::{Deserialize, Serialize};

/// What a device has in place of what all have; `None` for the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Quota {
    /// Messages of it that may wait for others, everywhere together; 0 bounds nothing.
    pub stored_messages: Option<u32>,
    /// What they may take, in bytes; 0 bounds nothing.
    pub stored_bytes: Option<u64>,
    /// Messages that may wait for it.
    pub mailbox_messages: Option<u32>,
    /// What they may take, in bytes.
    pub mailbox_bytes: Option<u64>,
    /// Bytes a second at one node, each way; 0 bounds nothing.
    pub rate: Option<u64>,
    /// What files of it may take, in bytes; 0 bounds nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file_bytes: Option<u64>,
}

impl Quota {
    /// Whether the device has what all have.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
