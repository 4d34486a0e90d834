//! Users: the signed records of their devices, and the backups of those devices.

use bytes::Bytes;
use heliograph_roster::{Digest, Key};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    encoding::{from_base64, to_base64},
    key_packages::Opaque,
};

/// Maximum number of users in one lookup. The largest response then has about 4 MB.
pub const MAX_LOOKUP_USERS: usize = 32;
/// Maximum size of a backup. It fits in one stored row.
pub const MAX_BACKUP_BYTES: usize = 48 * 1024;

/// Records that add and remove devices of one user.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PutDeviceRecords {
    /// The records, in any order.
    #[schema(min_items = 1, max_items = 256)]
    pub records: Vec<Opaque>,
}

/// The response to a change of a user's data.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct UserChanged {
    /// Always true.
    pub success: bool,
}

/// A request for the device records of several users.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct LookUpUsers {
    /// The users, without duplicates.
    #[schema(max_items = 32)]
    pub users: Vec<KnownUser>,
}

/// A user, and the device records that the caller has.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct KnownUser {
    /// The user's key.
    #[schema(value_type = String, pattern = "^[A-Za-z0-9_-]{42}[AEIMQUYcgkosw048]$")]
    pub user: Key,
    /// The digest of the caller's records. If it is omitted, the records are always returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, pattern = "^[A-Za-z0-9_-]{42}[AEIMQUYcgkosw048]$")]
    pub digest: Option<Digest>,
}

/// The result of a lookup.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct FoundUsers {
    /// The users whose records differ from the caller's.
    pub users: Vec<UserRecords>,
}

/// All device records of one user.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct UserRecords {
    /// The user's key.
    #[schema(value_type = String)]
    pub user: Key,
    /// One record for each device. An unknown user has none.
    pub records: Vec<Opaque>,
}

/// The backup of the calling device.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PutBackup {
    /// The encrypted and signed backup, of at most 48 KiB.
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    #[schema(value_type = String, format = Byte, min_length = 1, examples("aGVsbG8="))]
    pub backup: Bytes,
}

/// The backups of a user's devices.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Backups {
    /// The backups of the 16 devices that stored one most recently, newest first.
    pub backups: Vec<DeviceBackup>,
}

/// The backup of one device.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeviceBackup {
    /// The device's key.
    #[schema(value_type = String)]
    pub device: Key,
    /// The backup as the device stored it.
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    #[schema(value_type = String, format = Byte)]
    pub backup: Bytes,
}
