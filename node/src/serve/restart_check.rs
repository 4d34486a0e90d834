//! Checks that a running node could start again from its disk.
//!
//! A node works with open files and with keys in memory, so it would not notice their loss. A node
//! that fails the check counts as unhealthy. It keeps serving, because it may hold the last copy of
//! the data.

use std::{fs, io, path::PathBuf};

use heliograph_cluster_api::admin::{AlarmKind, Alarms};
use heliograph_storage::Keyring;

use super::storage_keys;
use crate::{
    config::Config,
    data_dir::{DataDir, IDENTITY_FILE},
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
};

/// The files that a node needs at its next start, and the alarm for their loss.
#[derive(Clone, Debug)]
pub(super) struct RestartCheck {
    identity_file: PathBuf,
    log_dir: PathBuf,
    wrapping_key_file: Option<PathBuf>,
    keys: Keyring,
    alarms: Alarms,
}

impl RestartCheck {
    pub(super) fn new(config: &Config, dir: &DataDir, keys: Keyring, alarms: Alarms) -> Self {
        let identity_file = config.node.data_dir.join(IDENTITY_FILE);
        let wrapping_key_file = config.storage.wrapping_key_file.clone();
        Self { identity_file, log_dir: dir.log_dir(), wrapping_key_file, keys, alarms }
    }

    /// Runs the check, and returns the new number of consecutive `failures`. The second failure
    /// raises the alarm, because the first may have seen a file being edited. Blocks on disk I/O.
    pub(super) fn run(&self, failures: u8) -> u8 {
        let Err(error) = self.check() else {
            if failures > 1 {
                self.alarms.clear(AlarmKind::DiskStalled, None);
            }
            return 0;
        };
        if failures > 0 {
            let detail = format!(
                "The node could not start again: {error}. Do not stop it. Take a backup, then put \
                 the file back or replace the node."
            );
            self.alarms.raise(AlarmKind::DiskStalled, None, detail);
        }
        failures.saturating_add(1)
    }

    fn check(&self) -> Result<(), ExitError> {
        // Other I/O errors do not count, because the stores report a failing disk.
        let is_log_lost = fs::read_dir(&self.log_dir).map_or_else(
            |error| error.kind() == io::ErrorKind::NotFound,
            |mut entries| entries.next().is_none(),
        );
        if is_log_lost || self.identity_file.try_exists().is_ok_and(|exists| !exists) {
            return Err(exit_error!(DataDirectory, "files in its data directory were deleted"));
        }
        let wrapping = storage_keys::load_wrapping_keys(self.wrapping_key_file.as_deref())?;
        self.keys.repair_files(&wrapping).or_exit(ExitReason::DataDirectory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_is_active_while_a_file_for_the_next_start_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let [identity, segment, key] = ["identity", "log/1", "key"].map(|it| dir.path().join(it));
        fs::create_dir(dir.path().join("log")).unwrap();
        let write = |path| fs::write(path, "1".repeat(64)).unwrap();
        [&identity, &segment, &key].into_iter().for_each(write);
        let check = RestartCheck {
            identity_file: identity.clone(),
            log_dir: dir.path().join("log"),
            wrapping_key_file: Some(key.clone()),
            keys: storage_keys::open_keyring(&dir.path().join("keys"), Some(&key)).unwrap(),
            alarms: Alarms::default(),
        };
        let run = |failures| (check.run(failures), check.alarms.list(1).len());
        for path in [&identity, &segment, &key] {
            fs::remove_file(path).unwrap();
            assert_eq!([run(0), run(1)], [(1, 0), (2, 1)]);
            write(path);
            assert_eq!(run(2), (0, 0));
        }
        fs::write(&key, "2".repeat(64)).unwrap();
        assert_eq!(run(1), (2, 1));
    }
}
