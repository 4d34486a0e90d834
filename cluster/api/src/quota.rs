//! Quota overrides for individual devices.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Limits that override the cluster defaults for one device. A `None` field uses the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Quota {
    /// Maximum number of pending messages from one sender, across all mailboxes. 0 means unlimited.
    pub stored_messages: Option<u32>,
    /// Maximum total size of one sender's pending messages, in bytes. 0 means unlimited.
    pub stored_bytes: Option<u64>,
    /// Maximum number of messages in the device's mailbox.
    pub mailbox_messages: Option<u32>,
    /// Maximum total size of the messages in the device's mailbox, in bytes.
    pub mailbox_bytes: Option<u64>,
    /// Bandwidth limit per device, node and direction, in bytes per second. 0 means unlimited.
    pub rate: Option<u64>,
    /// Maximum total size of one sender's files, in bytes. 0 means unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file_bytes: Option<u64>,
}

impl Quota {
    /// Returns `true` if no limit is overridden.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
