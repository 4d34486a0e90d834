//! Manages a directory or S3 location that holds several backups: names each backup after its
//! creation time, and deletes old backups.

use std::{
    fs, io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use anyhow::Context as _;
use serde_json::Value;

use super::{directory::MANIFEST_FILE, s3::S3Location};
use crate::{
    clock,
    exit::{ExitError, ExitReason, OrExit as _},
};

/// A directory or S3 prefix that holds several backups, each named after the time at which it was
/// created.
pub(super) enum BackupRepository {
    /// The backups are stored in a local directory.
    Directory(PathBuf),
    /// The backups are stored under a key prefix in an S3 bucket.
    S3(S3Location),
}

/// Returns the name for a new backup: the current UTC time, in a format that sorts chronologically.
/// Millisecond precision keeps the names of concurrent backups distinct.
pub(super) fn new_backup_name() -> String {
    let now = humantime::format_rfc3339_millis(UNIX_EPOCH + clock::since_epoch());
    now.to_string().replace(':', "-")
}

fn is_backup_name(name: &str) -> bool {
    let pattern = "0000-00-00T00-00-00.000Z";
    let char_matches = |(char, expected): (char, char)| match expected {
        '0' => char.is_ascii_digit(),
        expected => char == expected,
    };
    name.len() == pattern.len() && name.chars().zip(pattern.chars()).all(char_matches)
}

/// Returns the names of the timestamped backups in a directory.
fn list_backup_names(dir: &Path) -> Result<Vec<String>, ExitError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries
            .and_then(Iterator::collect::<io::Result<Vec<_>>>)
            .with_context(|| format!("cannot read {}", dir.display()))
            .or_exit(ExitReason::DataDirectory)?,
    };
    let names = entries.iter().map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names.filter(|name| is_backup_name(name)).collect())
}

impl BackupRepository {
    /// Opens the repository at `location`, which is a directory or an S3 URL.
    pub(super) fn open(location: &Path) -> Result<Self, ExitError> {
        let bucket = S3Location::parse(location)?;
        Ok(bucket.map_or_else(|| Self::Directory(location.to_owned()), Self::S3))
    }

    /// Lists the names of the backups, oldest first. Each name comes with a flag that is `true` if
    /// the backup is complete. Ignores files and directories whose names are not timestamps.
    pub(super) async fn list(&self) -> Result<Vec<(String, bool)>, ExitError> {
        let mut backups = Vec::new();
        match self {
            Self::Directory(dir) => {
                let is_complete = |name: &String| dir.join(name).join(MANIFEST_FILE).exists();
                let names = list_backup_names(dir)?.into_iter();
                backups.extend(names.map(|name| (name.clone(), is_complete(&name))));
            }
            Self::S3(bucket) => {
                for name in
                    bucket.list_children().await?.into_iter().filter(|name| is_backup_name(name))
                {
                    let is_complete = bucket.join(&name).has_manifest().await?;
                    backups.push((name, is_complete));
                }
            }
        }
        backups.sort_unstable();
        Ok(backups)
    }

    /// Deletes old backups, keeping the `keep` most recent complete backups and everything newer
    /// than the oldest of them. Backups that are newer than the backup named `newest` are ignored.
    ///
    /// The keys in `keys_dir` are destroyed first, so that a partly deleted backup is unreadable.
    ///
    /// Other clusters may store backups in the same location. If `keys_dir` is set, a backup is
    /// deleted only if it has a subdirectory in `keys_dir`. Otherwise, a backup is kept if its
    /// manifest names a cluster other than `cluster`.
    ///
    /// Returns the errors of the deletions that failed. The next run retries those deletions.
    pub(super) async fn prune(
        &self,
        keep: usize,
        newest: &str,
        keys_dir: Option<&Path>,
        cluster: &str,
    ) -> Result<Vec<ExitError>, ExitError> {
        let mut backups = self.list().await?;
        // A backup can have a timestamp in the future if a clock was wrong. Until that time
        // arrives, the backup does not count toward `keep` and is not deleted.
        backups.retain(|(name, _)| name.as_str() <= newest);
        backups.retain(|(name, _)| match (keys_dir, self) {
            (Some(keys_dir), _) => keys_dir.join(name).exists(),
            (None, Self::Directory(dir)) => belongs_to_cluster(cluster, &dir.join(name)),
            // A backup in S3 always has a separate keys directory, so `keys_dir` is never `None`
            // for S3 in practice. If it is, delete no backups.
            (None, Self::S3(_)) => false,
        });
        let complete = backups.iter().rev().filter(|(_, is_complete)| *is_complete);
        let Some((oldest, _)) = complete.take(keep).last() else { return Ok(Vec::new()) };
        let expired: Vec<_> =
            backups.iter().map(|(name, _)| name).take_while(|name| *name < oldest).collect();
        let mut errors = Vec::new();
        for name in &expired {
            errors.extend(keys_dir.and_then(|keys_dir| destroy_keys(&keys_dir.join(name)).err()));
        }
        for name in &expired {
            let expired = match self {
                Self::Directory(dir) => remove_dir_if_exists(&dir.join(name)),
                Self::S3(bucket) => bucket.join(name).remove().await,
            };
            // Remove the backup's keys directory only after the backup itself. If the deletion
            // fails, that directory shows the next run that the remaining files belong to this
            // cluster.
            let expired = expired.and_then(|()| {
                keys_dir.map_or(Ok(()), |keys_dir| remove_dir_if_exists(&keys_dir.join(name)))
            });
            errors.extend(expired.err());
        }
        Ok(errors)
    }
}

/// Returns `true` if the backup's manifest names `cluster`, or if the backup has no readable
/// manifest.
fn belongs_to_cluster(cluster: &str, dir: &Path) -> bool {
    let manifest = fs::read(dir.join(MANIFEST_FILE)).ok();
    let manifest = manifest.and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
    manifest.is_none_or(|manifest| manifest["cluster_id"] == cluster)
}

/// Removes a directory and its contents, if the directory exists.
fn remove_dir_if_exists(dir: &Path) -> Result<(), ExitError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error)
            .with_context(|| format!("cannot remove {}", dir.display()))
            .or_exit(ExitReason::DataDirectory),
        _ => Ok(()),
    }
}

/// Overwrites a backup's key files with zeros and deletes them, leaving the directory empty.
pub(super) fn destroy_keys(dir: &Path) -> Result<(), ExitError> {
    let destroy = || {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let file = fs::File::options().write(true).open(&path)?;
            let bytes = usize::try_from(file.metadata()?.len()).unwrap_or_default();
            file.write_all_at(&vec![0; bytes], 0)?;
            file.sync_all()?;
            fs::remove_file(&path)?;
        }
        fs::File::open(dir)?.sync_all()
    };
    match destroy() {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error)
            .with_context(|| format!("cannot destroy the keys in {}", dir.display()))
            .or_exit(ExitReason::DataDirectory),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_backup(dir: &Path, name: &str, is_complete: bool) {
        fs::create_dir_all(dir.join(name)).unwrap();
        if is_complete {
            fs::write(dir.join(name).join(MANIFEST_FILE), "{}").unwrap();
        }
    }

    #[tokio::test]
    async fn prune_without_keys_dir_removes_only_own_cluster_backups() {
        let dir = tempfile::tempdir().unwrap();
        let hour = |hour: u8| format!("2026-12-01T0{hour}-00-00.000Z");
        for (number, cluster) in [(1, "a"), (2, "b"), (3, "a"), (4, "b"), (5, "a")] {
            create_backup(dir.path(), &hour(number), false);
            let manifest = format!("{{\"cluster_id\":\"{cluster}\"}}");
            fs::write(dir.path().join(hour(number)).join(MANIFEST_FILE), manifest).unwrap();
        }
        let series = BackupRepository::open(dir.path()).unwrap();
        assert!(series.prune(1, &hour(5), None, "a").await.unwrap().is_empty());
        let mut remaining = list_backup_names(dir.path()).unwrap();
        remaining.sort_unstable();
        assert_eq!(remaining, [hour(2), hour(4), hour(5)]);
    }

    #[tokio::test]
    async fn prune_keeps_newest_complete_and_foreign_backups() {
        let (dir, keys_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        assert!(is_backup_name(&new_backup_name()));
        let day = |day: u8| format!("2026-12-0{day}T02-30-00.000Z");
        for (number, is_complete) in [(1, true), (2, false), (3, true), (4, true), (5, false)] {
            create_backup(dir.path(), &day(number), is_complete);
            create_backup(keys_dir.path(), &day(number), false);
        }
        create_backup(dir.path(), "before-the-flood", true);
        // Add a backup that has no keys in `keys_dir`, as if another cluster used the same
        // location. Pruning must keep this backup.
        create_backup(dir.path(), "2026-12-01T03-00-00.000Z", true);
        // Add a backup with a timestamp in the future, and a keys directory whose backup is stored
        // in another location. Pruning must keep both.
        create_backup(dir.path(), "2031-01-01T02-30-00.000Z", true);
        fs::create_dir(keys_dir.path().join("2020-01-01T02-30-00.000Z")).unwrap();
        fs::write(keys_dir.path().join(day(1)).join("1.key"), "secret").unwrap();
        let series = BackupRepository::open(dir.path()).unwrap();
        let prune = async |keep| {
            let errors = series.prune(keep, &day(5), Some(keys_dir.path()), "").await.unwrap();
            assert!(errors.is_empty(), "{}", errors[0]);
            series.list().await.unwrap().into_iter().map(|(name, _)| name).collect::<Vec<_>>()
        };
        assert_eq!(prune(4).await.len(), 7);
        let remaining = prune(2).await;
        assert_eq!(
            remaining[1..4],
            [day(3), day(4), day(5)],
            "an incomplete backup that may still be running should be kept"
        );
        assert_eq!((remaining.len(), &*remaining[0]), (5, "2026-12-01T03-00-00.000Z"));
        assert!(dir.path().join("before-the-flood").exists());
        let mut remaining_keys: Vec<_> = list_backup_names(keys_dir.path()).unwrap();
        remaining_keys.sort_unstable();
        assert_eq!(remaining_keys, ["2020-01-01T02-30-00.000Z".to_owned(), day(3), day(4), day(5)]);
    }
}
