//! The sled store's format version and compatibility check.

use super::SledStore;
use crate::Error;

/// System key that stores the format version.
pub(crate) const VERSION_KEY: [u8; 4] = [0; 4];

/// Format version of a store that may contain encrypted pages and values.
pub(crate) const VERSION: u32 = 10;
/// Format version of a store without encryption.
pub(crate) const VERSION_UNENCRYPTED: u32 = 9;
/// Encrypted format versions from before pages were introduced.
const LEGACY_ENCRYPTED_VERSIONS: [u32; 3] = [8, 6, 4];

impl SledStore {
    /// Checks the database's format version, or writes it if the database is new.
    pub(crate) fn check_version(&self) -> Result<(), Error> {
        let has_keys = self.keys.status().is_some();
        let current_version = if has_keys { VERSION } else { VERSION_UNENCRYPTED };
        let Some(row) = self.get_system(&VERSION_KEY)? else {
            if self.with_index(|db| Ok(!db.is_empty()))? {
                return Err(self.corruption_error("the database has data but no format version"));
            }
            return self.put_system(&VERSION_KEY, &current_version.to_be_bytes());
        };
        let version = <[u8; 4]>::try_from(&row[..]).map(u32::from_be_bytes);
        let version = version
            .map_err(|_| self.corruption_error("the format version has an invalid length"))?;
        let is_encrypted = version == VERSION || LEGACY_ENCRYPTED_VERSIONS.contains(&version);
        match version {
            _ if is_encrypted && self.keys.is_new() => {
                Err(Error::KeysMissing { path: self.dir.clone() })
            }
            VERSION => Ok(()),
            VERSION_UNENCRYPTED if !has_keys => Ok(()),
            // Mark the database as encrypted, because from now on it cannot be read without keys.
            VERSION_UNENCRYPTED => self.put_system(&VERSION_KEY, &current_version.to_be_bytes()),
            // Older formats are never migrated, because the database can be rebuilt from snapshots
            // and the log.
            version if version < VERSION => {
                Err(self.corruption_error("the database has an outdated format version"))
            }
            version => Err(Error::UnsupportedVersion { path: self.path.clone(), version }),
        }
    }
}
