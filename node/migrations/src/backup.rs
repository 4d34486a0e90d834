//! Recognizes the format of a backup, and converts a backup of format 1.
//!
//! A conversion writes new snapshots to a temporary store, which the ordinary restore then reads
//! together with the backup's own blobs. It only reads the backup.

use std::sync::Arc;

use heliograph_cluster::backup::{self, Manifest, RestoreError};
use heliograph_storage::{BlobStore, GroupId, SnapshotStore, StateStore};
use serde_json::Value;

pub use crate::format1::Losses;
use crate::{
    Format,
    format1::{self, RowError, Source, Survey},
};

/// The only release that wrote format 1.
const FORMAT_1_RELEASE: &str = "0.3.0-rc.1";
/// The starts of the versions before that release, whose formats have no number.
const EARLIER_RELEASES: [&str; 3] = ["0.0.", "0.1.", "0.2."];

/// The reason why the format of a backup cannot be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The manifest does not name a format.
    #[error("the backup is corrupt: manifest.json is invalid")]
    Invalid,
    /// Another release wrote the backup, in a format that this release does not know.
    #[error(
        "the backup has format {format} of heliograph {release}, and was left unchanged. This \
         release reads formats 1 to {} of heliograph {FORMAT_1_RELEASE} and later. Run the command \
         with the release that took the backup. See docs/reference/stability.md",
        Format::CURRENT as u32
    )]
    Unknown {
        /// The value of `format` in the manifest.
        format: Value,
        /// The release that the manifest names, or `(unknown release)`.
        release: String,
    },
}

/// Returns the format of the backup whose `manifest.json` has the content `manifest`.
///
/// Reads only the fields `format` and `release`, because a later format may change the others.
///
/// # Errors
/// Fails if this release cannot restore the backup.
pub fn format(manifest: &[u8]) -> Result<Format, ManifestError> {
    let manifest: Value = serde_json::from_slice(manifest).map_err(|_| ManifestError::Invalid)?;
    let marker = manifest.get("format").ok_or(ManifestError::Invalid)?;
    let release = manifest["release"].as_str();
    let is_earlier = |release: &str| EARLIER_RELEASES.iter().any(|it| release.starts_with(it));
    match release {
        _ if *marker == Format::Three.marker() => Ok(Format::Three),
        Some(FORMAT_1_RELEASE) if *marker == Format::One.marker() => Ok(Format::One),
        _ if *marker == Format::Two.marker() && !release.is_some_and(is_earlier) => Ok(Format::Two),
        _ => Err(ManifestError::Unknown {
            format: marker.clone(),
            release: release.unwrap_or("(unknown release)").escape_debug().to_string(),
        }),
    }
}

/// The parts of a backup that a restore reads.
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("Backup")]
pub struct Backup<'a> {
    /// The backup's manifest.
    pub manifest: &'a Manifest,
    /// One snapshot for each Raft group.
    pub snapshots: &'a SnapshotStore,
    /// The files and large messages, if the backup has any.
    pub blobs: Option<&'a dyn BlobStore>,
}

/// A backup of format 1 that has been examined, and can be converted to format 2.
#[derive(Debug)]
pub struct Conversion<'a> {
    backup: Backup<'a>,
    survey: Survey,
}

impl<'a> Conversion<'a> {
    /// Checks the snapshots of a backup of format 1 against its manifest, and counts what cannot be
    /// converted. `on_progress` receives the size of each row that was read.
    ///
    /// # Errors
    /// Returns [`RestoreError::Corrupt`] if the backup does not match its manifest or its format,
    /// and [`RestoreError::Storage`] if it cannot be read.
    pub fn plan(backup: Backup<'a>, on_progress: &dyn Fn(u64)) -> Result<Self, RestoreError> {
        let mut survey = Survey::default();
        for entry in &backup.manifest.groups {
            let info = backup::verify_snapshot(entry, backup.snapshots)?;
            let source = Source { snapshots: backup.snapshots, info, blobs: None, on_progress };
            survey.add(&source).map_err(|error| to_restore_error(&entry.name, error))?;
        }
        Ok(Self { backup, survey })
    }

    /// Returns the data that the conversion leaves out.
    pub fn losses(&self) -> &Losses {
        &self.survey.losses
    }

    /// Returns `true` if the converted cluster serves only the listed Mosaic users, with a private
    /// inbox. The backup does not say which policies the old cluster had.
    pub fn restricts_mosaic(&self) -> bool {
        self.survey.has_mosaic_data
    }

    /// Writes the converted snapshots to `target`, and returns their manifest.
    ///
    /// `scratch` and `target` must be empty. `on_progress` is called as by [`Self::plan`].
    ///
    /// # Errors
    /// Returns the errors of [`Self::plan`], and [`RestoreError::Storage`] if a write fails.
    pub fn run(
        &self,
        scratch: &Arc<dyn StateStore>,
        target: &SnapshotStore,
        on_progress: &dyn Fn(u64),
    ) -> Result<Manifest, RestoreError> {
        let Backup { manifest, snapshots, blobs } = self.backup;
        let mut manifest = manifest.clone();
        for entry in &mut manifest.groups {
            let info = snapshots.current(GroupId(entry.snapshot.group));
            let info = info.expect("`plan` has found the snapshot, and the store is read-only");
            let source = Source { snapshots, info, blobs, on_progress };
            let (info, unused_blobs) = format1::convert(&source, &self.survey, scratch, target)
                .map_err(|error| to_restore_error(&entry.name, error))?;
            entry.snapshot.bytes = info.bytes;
            entry.blake3 = backup::hash_snapshot(target, &info)?;
            entry.blobs = entry.blobs.saturating_sub(unused_blobs);
        }
        Ok(manifest)
    }
}

fn to_restore_error(group: &str, error: RowError) -> RestoreError {
    let group = group.to_owned();
    match error {
        RowError::Malformed => RestoreError::Corrupt {
            group,
            reason: "a row does not have format 1, although 0.3.0-rc.1 took the backup",
        },
        RowError::Storage(error) => {
            RestoreError::Storage { group, source: std::io::Error::other(error) }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn format_of(manifest: &Value) -> Result<Format, String> {
        format(manifest.to_string().as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn release_tells_formats_1_and_2_apart() {
        for (marker, release, expected) in [
            (1, "0.3.0-rc.1", Format::One),
            (1, "0.3.0-rc.2", Format::Two),
            (1, "0.3.0-rc.10", Format::Two),
            (3, "0.3.0-rc.3", Format::Three),
        ] {
            assert_eq!(format_of(&json!({"format": marker, "release": release})), Ok(expected));
        }
    }

    #[test]
    fn unknown_format_is_named_whatever_the_other_fields_are() {
        for (manifest, named) in [
            (json!({"format": 4, "release": "0.4.0", "groups": 7}), "format 4 of heliograph 0.4.0"),
            (json!({"format": 2, "release": "0.3.0-rc.1"}), "format 2 of heliograph 0.3.0-rc.1"),
            (json!({"format": 1, "release": "0.2.1"}), "format 1 of heliograph 0.2.1"),
            (json!({"format": "next", "release": [1]}), r#"format "next" of heliograph (unknown"#),
        ] {
            let error = format_of(&manifest).unwrap_err();
            assert!(error.contains(named) && error.contains("Run the command with"), "{error}");
            assert!(!error.contains("corrupt") && !error.contains("lost"), "{error}");
        }
    }

    #[test]
    fn manifest_without_format_is_invalid() {
        for manifest in ["", "[]", "{}", r#"{"format":"#] {
            assert_eq!(format(manifest.as_bytes()), Err(ManifestError::Invalid), "{manifest}");
        }
    }
}
