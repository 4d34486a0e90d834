//! Opens a node's storage keys, and loads the wrapping keys that protect them.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use heliograph_cluster_api::Env;
use heliograph_storage::{Error as StorageError, Keyring, MemoryKeyDisk, WrappingKeys};
use zeroize::Zeroizing;

use crate::{
    data_dir::{check_keys, check_user, resolve_key_dir},
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    random,
};

/// The environment variable of the configuration key `storage.wrapping-key-file`.
pub(crate) const WRAPPING_KEY_VARIABLE: &str = "HELIOGRAPH_STORAGE__WRAPPING_KEY_FILE";

/// Returns the key directory of a stopped node, given the value of `--key-dir`. Fails if it does not
/// exist.
pub(crate) fn find_key_dir(data_dir: &Path, flag: Option<&PathBuf>) -> Result<PathBuf, ExitError> {
    let dir = resolve_key_dir(data_dir, flag.map(PathBuf::as_path));
    if !dir.is_dir() {
        let dir = dir.display();
        return Err(exit_error!(DataDirectory, "no keys in {dir}: specify them with --key-dir"));
    }
    Ok(dir)
}

/// Opens the keys in `dir` that encrypt data on disk. Also generates a new key, which this process
/// uses for the data that it writes.
///
/// Fails unless [`check_keys`] accepts the keys, because the stores treat data without its key as
/// corrupt, and discard that data for good.
pub(super) fn open_keyring(
    dir: &Path,
    data_dir: &Path,
    wrapping: WrappingKeys,
    can_reseed: bool,
) -> Result<Keyring, ExitError> {
    check_user(dir).or_exit(ExitReason::DataDirectory)?;
    check_keys(data_dir, Some(dir), can_reseed).or_exit(ExitReason::DataDirectory)?;
    let now_ms = Env::system().clock.wall_ms();
    Keyring::open_wrapped(dir, Some(data_dir), wrapping, Box::new(random::fill), now_ms)
        .map_err(to_exit_error)
}

/// Opens a stopped node's keys like [`open_keyring`], but keeps their current wrapping key, or none.
/// The file may also list the keys of other nodes, with which this node could not start.
pub(crate) fn open_keyring_offline(
    dir: &Path,
    data_dir: &Path,
    wrapping_key_file: Option<&Path>,
) -> Result<Keyring, ExitError> {
    let listed = read_wrapping_keys(wrapping_key_file)?;
    let current = std::iter::once(&listed[..0]).chain(listed.chunks(1)).find(|keys| {
        Keyring::inspect(dir, WrappingKeys::new(*keys), Box::new(random::fill)).is_ok()
    });
    open_keyring(dir, data_dir, WrappingKeys::new(current.unwrap_or(&listed)), false)
}

/// Opens the keys that encrypt a stopped node's data on disk, without modifying their directory.
/// Accepts a corrupt key file, so that the caller can report which data is affected.
pub(crate) fn open_keyring_read_only(
    dir: &Path,
    data_dir: &Path,
    wrapping_key_file: Option<&Path>,
) -> Result<Keyring, ExitError> {
    check_keys(data_dir, Some(dir), true).or_exit(ExitReason::DataDirectory)?;
    let wrapping = load_wrapping_keys(wrapping_key_file)?;
    Keyring::inspect(dir, wrapping, Box::new(random::fill)).map_err(to_exit_error)
}

/// Opens keys that exist only in memory, and generates a new key.
pub(crate) fn open_memory_keyring(disk: &MemoryKeyDisk) -> Result<Keyring, StorageError> {
    Keyring::open_memory(disk, Box::new(random::fill), Env::system().clock.wall_ms())
}

/// Checks that the wrapping keys in `file` can decrypt the storage keys in `dir`, if there are any.
pub(super) fn check_wrapping_keys(dir: &Path, file: Option<&Path>) -> Result<(), ExitError> {
    match Keyring::inspect(dir, load_wrapping_keys(file)?, Box::new(random::fill)) {
        Err(
            error @ (StorageError::WrappingKeyMissing { .. }
            | StorageError::WrappingKeyMismatch { .. }),
        ) => Err(to_exit_error(error)),
        // The directory may not exist yet, or a running node may be changing it.
        _ => Ok(()),
    }
}

/// Loads the wrapping keys from `file`. Without a file, the storage keys are not wrapped.
pub(super) fn load_wrapping_keys(file: Option<&Path>) -> Result<WrappingKeys, ExitError> {
    Ok(WrappingKeys::new(read_wrapping_keys(file)?.iter()))
}

fn read_wrapping_keys(file: Option<&Path>) -> Result<Zeroizing<Vec<[u8; 32]>>, ExitError> {
    let Some(path) = file else { return Ok(Zeroizing::default()) };
    let load = || parse_wrapping_keys(&Zeroizing::new(fs::read_to_string(path)?));
    load()
        .with_context(|| format!("cannot read the wrapping key in {}", path.display()))
        .or_exit(ExitReason::Configuration)
}

fn parse_wrapping_keys(text: &str) -> anyhow::Result<Zeroizing<Vec<[u8; 32]>>> {
    let words = Vec::from_iter(text.split_whitespace());
    let mut keys = Zeroizing::new(vec![[0; 32]; words.len()]);
    let mut pairs = words.iter().zip(keys.iter_mut());
    ensure!(
        !words.is_empty() && pairs.all(|(word, key)| hex::decode_to_slice(word, key).is_ok()),
        "expected 64 hexadecimal digits on each line, such as the output of `openssl rand -hex 32`"
    );
    Ok(keys)
}

fn to_exit_error(error: StorageError) -> ExitError {
    let advice = match error {
        StorageError::WrappingKeyMissing { .. } => {
            "Set `storage.wrapping-key-file` (or --wrapping-key-file) to the file with that key"
        }
        StorageError::WrappingKeyMismatch { .. } => {
            "Add the previous wrapping key to the wrapping key file, on a line after the new key"
        }
        _ => {
            return ExitError::new(ExitReason::DataDirectory, error)
                .context("cannot open the storage keys");
        }
    };
    exit_error!(Configuration, "{error}. The node's data is unchanged. {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_key_directory_asks_for_the_flag() {
        let dir = tempfile::tempdir().unwrap();
        assert!(find_key_dir(dir.path(), None).unwrap_err().to_string().contains("--key-dir"));
        assert_eq!(find_key_dir(dir.path(), Some(&dir.path().into())).unwrap(), dir.path());
    }

    /// Opens the keyring in `data/keys`, and returns the path of the new key.
    fn open(data: &Path, can_reseed: bool) -> Result<PathBuf, String> {
        let dir = data.join("keys");
        let keys = open_keyring(&dir, data, WrappingKeys::default(), can_reseed);
        let keys = keys.map_err(|it| it.to_string())?;
        Ok(dir.join(format!("{:08x}.key", keys.status().unwrap().current)))
    }

    #[test]
    fn keyring_opens_without_an_older_key_only_if_it_is_corrupt_and_node_can_reseed() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let [oldest, _] = [(); 2].map(|()| open(data, false).unwrap());
        fs::remove_file(&oldest).unwrap();
        assert!(open(data, true).unwrap_err().contains("is missing or corrupt"));
        open_keyring_read_only(&data.join("keys"), data, None).unwrap_err();
        fs::write(&oldest, "corrupt").unwrap();
        assert!(open(data, false).unwrap_err().contains("is missing or corrupt"));
        open_keyring_read_only(&data.join("keys"), data, None).unwrap();
        open(data, true).unwrap();
    }

    #[test]
    fn data_of_any_store_is_refused_without_keys_and_key_record() {
        for file in ["log/1.log", "state/db", "snapshots/2-1.snapshot"] {
            let data = tempfile::tempdir().unwrap();
            let file = data.path().join(file);
            fs::create_dir_all(file.with_file_name("lost+found")).unwrap();
            fs::write(&file, "encrypted").unwrap();
            assert!(open(data.path(), true).unwrap_err().contains("does not match"));
            fs::remove_file(&file).unwrap();
            open(data.path(), true).unwrap();
        }
    }

    #[test]
    fn corrupt_key_record_hides_no_lost_key() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let [oldest, _] = [(); 2].map(|()| open(data, false).unwrap());
        fs::create_dir(data.join("log")).unwrap();
        fs::write(data.join("log/1.log"), "").unwrap();
        let records = ["key-record", "key-record-copy"].map(|name| data.join(name));
        // Each successful start repairs the record for the next round.
        for record in &records {
            fs::write(record, "corrupt data").unwrap();
            fs::rename(&oldest, data.join("moved")).unwrap();
            assert!(open(data, true).unwrap_err().contains("is missing or corrupt"));
            fs::rename(data.join("moved"), &oldest).unwrap();
            open(data, false).unwrap();
        }
        records.iter().for_each(|record| fs::write(record, "").unwrap());
        assert!(open(data, true).unwrap_err().contains("key record"));
        records.iter().for_each(|record| fs::remove_file(record).unwrap());
        open(data, false).unwrap();
    }

    #[test]
    fn offline_command_keeps_the_wrapping_key_of_each_node() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, format!("{}\n{}", "01".repeat(32), "02".repeat(32))).unwrap();
        for own in [&[][..], &[[1; 32]], &[[2; 32]]] {
            let data = tempfile::tempdir().unwrap();
            let (data, keys) = (data.path(), data.path().join("keys"));
            let start = || open_keyring(&keys, data, WrappingKeys::new(own), false).map(drop);
            start().unwrap();
            open_keyring_offline(&keys, data, Some(file.path())).unwrap();
            start().unwrap();
        }
    }

    #[test]
    fn empty_or_short_wrapping_key_is_rejected() {
        let key = "ab".repeat(32);
        parse_wrapping_keys(&format!("{key}\r\n\n{key}\n")).unwrap();
        for text in ["", "\n", "password", &key[2..], &format!("{key}\nab")] {
            parse_wrapping_keys(text).unwrap_err();
        }
    }

    #[test]
    fn root_cannot_open_key_directory_of_another_user() {
        let (data, keys) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        // Only root can give a directory away.
        if std::os::unix::fs::chown(keys.path(), Some(54_321), None).is_ok() {
            assert!(open_keyring_offline(keys.path(), data.path(), None).is_err());
            assert_eq!(fs::read_dir(keys.path()).unwrap().count(), 0);
        }
    }
}
