//! The version of what stands in a sled database, and which ones are read.

use super::SledStore;
use crate::Error;

/// Where the version stands.
pub(crate) const VERSION_KEY: [u8; 4] = [0; 4];

/// The version of pages and values that a store with keys writes: they may be sealed.
pub(crate) const VERSION: u32 = 10;
/// The version of a store where nothing is sealed.
pub(crate) const VERSION_UNENCRYPTED: u32 = 9;
/// Versions before there were pages, which had sealed rows.
const LEGACY_ENCRYPTED_VERSIONS: [u32; 3] = [8, 6, 4];

impl SledStore {
    /// Reads the layout's version, or writes it to a new database.
    pub(crate) fn check_version(&self) -> Result<(), Error> {
        let has_keys = self.keys.status().is_some();
        let current_version = if has_keys { VERSION } else { VERSION_UNENCRYPTED };
        let Some(row) = self.get_system(&VERSION_KEY)? else {
            if self.with_index(|db| Ok(!db.is_empty()))? {
                return Err(self.corruption_error("rows without a version"));
            }
            return self.put_system(&VERSION_KEY, &current_version.to_be_bytes());
        };
        let version = <[u8; 4]>::try_from(&row[..]).map(u32::from_be_bytes);
        let version =
            version.map_err(|_| self.corruption_error("version row of a wrong length"))?;
        let is_encrypted = version == VERSION || LEGACY_ENCRYPTED_VERSIONS.contains(&version);
        match version {
            _ if is_encrypted && self.keys.is_new() => {
                Err(Error::KeysMissing { path: self.dir.clone() })
            }
            VERSION => Ok(()),
            VERSION_UNENCRYPTED if !has_keys => Ok(()),
            // What is sealed once stays readable to those with keys alone.
            VERSION_UNENCRYPTED => self.put_system(&VERSION_KEY, &current_version.to_be_bytes()),
            // All of it can be rebuilt, so no older layout is ever read.
            version if version < VERSION => {
                Err(self.corruption_error("layout of an earlier version"))
            }
            version => Err(Error::UnsupportedVersion { path: self.path.clone(), version }),
        }
    }
}
