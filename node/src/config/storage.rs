//! The `[storage]` configuration section.

use std::{path::PathBuf, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use super::DurationText;

/// Settings for on-disk storage.
#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct StorageSection {
    /// Interval at which the node replaces the key that encrypts its data on disk, and destroys the
    /// old key. A deleted message can be recovered from the disk until the next rotation. Each
    /// rotation encrypts all pending messages with the new key.
    #[default(Duration::from_secs(24 * 60 * 60))]
    #[serde(with = "humantime_serde")]
    #[schemars(with = "DurationText", extend("x-minimum" = "1s", "x-maximum" = "90days"))]
    pub(crate) key_rotation_interval: Duration,
    /// Directory for the keys that encrypt the node's data on disk. It may be on a separate disk.
    /// Each node needs its own directory. Defaults to a subdirectory of the data directory.
    pub(crate) key_dir: Option<PathBuf>,
    /// File with a key that encrypts the node's storage keys, so that a stolen data disk reveals no
    /// content. Keep the file on another disk. The key has 64 hexadecimal digits. To replace the
    /// key, put the new key on the first line and the old key on the second, and restart the node.
    /// Once a node has used a wrapping key, it does not start without that key.
    pub(crate) wrapping_key_file: Option<PathBuf>,
}
