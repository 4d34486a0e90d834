//! Quota overrides for individual devices.

use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::ToSchema;

use crate::{SettingError, settings::SettingValues};

/// Limits that override the cluster settings of the same names for one device. A `None` field uses
/// the setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Quota {
    /// Maximum number of pending messages from one sender, across all mailboxes. 0 means unlimited.
    pub sender_messages: Option<u32>,
    /// Maximum total size of one sender's pending messages, in bytes. 0 means unlimited.
    pub sender_size: Option<u64>,
    /// Maximum number of messages in the device's mailbox.
    pub mailbox_messages: Option<u32>,
    /// Maximum total size of the messages in the device's mailbox, in bytes.
    pub mailbox_size: Option<u64>,
    /// Bandwidth limit per device, node and direction, in bytes per second. 0 means unlimited.
    pub device_bandwidth: Option<u64>,
    /// Maximum total size of one sender's files, in bytes. 0 means unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sender_files_size: Option<u64>,
}

impl Quota {
    /// Returns `true` if no limit is overridden.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Checks each limit against the range of the cluster setting that it overrides.
    ///
    /// # Errors
    /// Returns a [`SettingError`] for the first limit that is out of range.
    pub fn validate(&self) -> Result<(), SettingError> {
        let mut limits = SettingValues::deserialize(json!(self)).expect("a quota is an object");
        limits.0.retain(|_, limit| !limit.is_null());
        limits.validate()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_quota_out_of_range_is_rejected() {
        let validate = |quota: Quota| quota.validate().map_err(|error| error.setting);
        let valid = Quota {
            sender_messages: Some(0),
            sender_size: Some(0),
            mailbox_messages: Some(100),
            mailbox_size: Some(1 << 20),
            device_bandwidth: Some(0),
            sender_files_size: Some(0),
        };
        assert_eq!(validate(valid), Ok(()));
        assert_eq!(validate(Quota { device_bandwidth: Some(1), ..valid }), Err("device-bandwidth"));
        assert_eq!(validate(Quota { mailbox_size: Some(1), ..valid }), Err("mailbox-size"));
    }
}
