//! Converts a backup of format 1 in a temporary directory, and reports what it leaves out.

use std::{path::Path, sync::Arc};

use anyhow::Context as _;
use heliograph_cluster::backup::{Manifest, RestoreError};
use heliograph_cluster_api::admin::plan_id;
use heliograph_migrations::{
    Format,
    backup::{Backup, Conversion, Losses},
};
use heliograph_storage::{MemoryKeyDisk, SledConfig, SledStore, SnapshotStore, StateStore};
use indicatif::ProgressBar;
use serde::Serialize;
use tempfile::TempDir;

use super::{directory, source::OpenBackup};
use crate::{
    cli::console::{self, plural},
    exit::{ExitError, ExitReason, OrExit as _},
    serve,
};

/// The field `conversion` in the JSON output of `restore` and `backup verify`.
#[derive(Serialize)]
pub(super) struct ConversionReport {
    /// The format of the backup.
    format: u32,
    /// The data that is not restored.
    left_out: Losses,
    /// Whether Mosaic gets the strictest policies instead of the defaults.
    restricts_mosaic: bool,
    /// The value for `restore --confirm-plan`, or `None` if no data is lost.
    pub(super) plan_id: Option<String>,
}

impl ConversionReport {
    /// Describes the data that is lost, or returns `None` if there is none.
    pub(super) fn warning(&self) -> Option<String> {
        self.plan_id.as_ref().map(|_| {
            format!(
                "the backup has format {}, so its {} and {} cannot be restored. They have no \
                 signed roster, so users must create their groups again",
                self.format,
                plural(self.left_out.groups, "group"),
                plural(self.left_out.device_lists, "device list"),
            )
        })
    }

    /// Returns the paragraph that describes the conversion in the text output.
    pub(super) fn text(&self) -> String {
        let Losses { groups, device_lists, settings } = &self.left_out;
        let mut text = format!(
            "CONVERTED from format {}, without {} and {}.\n",
            self.format,
            plural(groups, "group"),
            plural(device_lists, "device list"),
        );
        if !settings.is_empty() {
            text += &format!("These settings no longer exist: {}.\n", settings.join(", "));
        }
        if self.restricts_mosaic {
            text += "MOSAIC IS RESTRICTED to its listed users, with a private inbox, because the \
                     backup does not
contain its policies. Set `mosaic-users` and `mosaic-inbox` to \
                     open it again.
";
        }
        text + "See \"Restore a backup of 0.3.0-rc.1\" in docs/guides/backup.md.

"
    }
}

/// A backup that needs a conversion, and has been examined.
pub(super) struct ConversionPlan<'a> {
    pub(super) report: ConversionReport,
    source: &'a OpenBackup,
    conversion: Conversion<'a>,
    to_exit_error: fn(RestoreError) -> ExitError,
}

/// The converted snapshots of a backup. Their files are deleted when this value is dropped.
pub(super) struct ConvertedBackup {
    pub(super) manifest: Manifest,
    pub(super) snapshots: SnapshotStore,
    _dir: TempDir,
}

impl OpenBackup {
    /// Returns the manifest and the snapshots to restore, which are those of `converted` if it is
    /// given.
    pub(super) fn contents<'a>(
        &'a self,
        converted: Option<&'a ConvertedBackup>,
    ) -> (&'a Manifest, &'a SnapshotStore) {
        converted.map_or((&self.manifest, &self.snapshots), |it| (&it.manifest, &it.snapshots))
    }
}

impl<'a> ConversionPlan<'a> {
    /// Examines a backup without writing anything. Returns `None` if it needs no conversion.
    pub(super) fn new(
        source: &'a OpenBackup,
        to_exit_error: fn(RestoreError) -> ExitError,
    ) -> Result<Option<Self>, ExitError> {
        if source.format != Format::One {
            return Ok(None);
        }
        let (manifest, bar) = (&source.manifest, progress_bar(source, "examining"));
        let backup = Backup { manifest, snapshots: &source.snapshots, blobs: source.blobs() };
        let conversion = Conversion::plan(backup, &|bytes| bar.inc(bytes));
        bar.finish_and_clear();
        let conversion = conversion.map_err(to_exit_error)?;
        let left_out = conversion.losses().clone();
        let counts = (left_out.groups, left_out.device_lists);
        let plan_id = (counts != (0, 0)).then(|| plan_id(&(&manifest.backup_id, counts)));
        let (format, restricts_mosaic) = (source.format as u32, conversion.restricts_mosaic());
        let report = ConversionReport { format, left_out, restricts_mosaic, plan_id };
        Ok(Some(Self { report, source, conversion, to_exit_error }))
    }

    /// Converts the snapshots in a new directory inside `scratch`.
    pub(super) fn run(&self, scratch: Option<&Path>) -> Result<ConvertedBackup, ExitError> {
        let dir = directory::create_scratch_dir(scratch, "heliograph-convert-")?;
        let rows_dir = directory::create_scratch_dir(Some(dir.path()), "rows-")?;
        let open = || -> Result<(Arc<dyn StateStore>, _), heliograph_storage::Error> {
            // The key stays in memory, so the files are unreadable if this process is killed.
            let keys = serve::open_memory_keyring(&MemoryKeyDisk::new())?;
            let (rows, _) =
                SledStore::open_encrypted(rows_dir.path(), SledConfig::default(), &keys)?;
            Ok((rows, SnapshotStore::open_encrypted(&dir.path().join("groups"), keys)?))
        };
        let (rows, snapshots) = open()
            .context("`--scratch`: cannot create the files for the converted backup")
            .or_exit(ExitReason::DataDirectory)?;
        let bar = progress_bar(self.source, "converting");
        let manifest = self.conversion.run(&rows, &snapshots, &|bytes| bar.inc(bytes));
        bar.finish_and_clear();
        let manifest = manifest.map_err(self.to_exit_error).map_err(|error| {
            error.context(format!("cannot convert the backup in {}", dir.path().display()))
        })?;
        Ok(ConvertedBackup { manifest, snapshots, _dir: dir })
    }
}

fn progress_bar(source: &OpenBackup, action: &str) -> ProgressBar {
    let bytes = source.manifest.groups.iter().map(|group| group.snapshot.bytes).sum();
    let template =
        format!("{{spinner}} {{bar:30}} {action} the backup, {{bytes}} of {{total_bytes}}");
    console::progress_bar(&template, bytes)
}
