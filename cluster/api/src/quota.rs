//! Quota overrides for individual devices.

use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::ToSchema;

use crate::{SettingError, settings::Definition};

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

    /// Checks each limit against the range of the cluster setting that it overrides.
    ///
    /// # Errors
    /// Returns a [`SettingError`] for the first limit that is out of range.
    pub fn validate(&self) -> Result<(), SettingError> {
        let check = |setting, limit: Option<u64>| match limit {
            Some(limit) => Definition::find(setting)?.validate(&json!(limit)),
            None => Ok(()),
        };
        check("sender-messages", self.stored_messages.map(u64::from))?;
        check("sender-size", self.stored_bytes)?;
        check("mailbox-messages", self.mailbox_messages.map(u64::from))?;
        check("mailbox-size", self.mailbox_bytes)?;
        check("sender-files-size", self.file_bytes)?;
        let rate = check("device-bandwidth", self.rate);
        rate.map_err(|error| SettingError { setting: "rate", ..error })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_quota_out_of_range_is_rejected() {
        let validate = |quota: Quota| quota.validate().map_err(|error| error.setting);
        let valid = Quota {
            stored_messages: Some(0),
            stored_bytes: Some(0),
            mailbox_messages: Some(100),
            mailbox_bytes: Some(1 << 20),
            rate: Some(0),
            file_bytes: Some(0),
        };
        assert_eq!(validate(valid), Ok(()));
        assert_eq!(validate(Quota { rate: Some(1), ..valid }), Err("rate"));
        assert_eq!(validate(Quota { mailbox_bytes: Some(1), ..valid }), Err("mailbox-size"));
    }
}
