//! Collects the facts about a data directory, without changing it.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use heliograph_migrations::stamps::{StampFiles, is_part_of_stamp};
use heliograph_storage::{KeyListing, Stamp, Volume};

use super::{
    LOST_AND_FOUND, Location, NEW_CLUSTER_FILE, NEW_VOLUME,
    error::{DataDirError, io_error},
    host,
    verdict::{Content, Intent, StoreSurvey, Survey},
};
use crate::fs_util;

/// Reads as much about the data directory as the verdict for `intent` depends on.
pub(super) fn survey(location: &Location, intent: Intent) -> Result<Survey, DataDirError> {
    let dir = &location.data_dir;
    let mut survey = Survey { dir: dir.clone(), ..Survey::default() };
    let files = match StampFiles::new(dir, intent.owner().unwrap_or_default()) {
        Err(error) => return Ok(Survey { unsupported: Some(error), ..survey }),
        Ok(_) if intent == Intent::AddFiles => return Ok(survey),
        Ok(files) => files,
    };
    // A running node writes the log's counter, then the directory's, and then the host's. The
    // opposite order here ensures that no stamp appears to be outdated.
    let read_host = |dir: PathBuf| Some((Stamp::read(&dir).ok()??, dir));
    survey.host = location.host_dir.clone().and_then(read_host);
    survey.identity = files.identity().map_err(io_error(dir))?;
    survey.root = files.read(Volume::Root).map_err(io_error(dir))?;
    for (store, volume) in survey.stores.iter_mut().zip(Volume::STORES) {
        *store = survey_store(&files, dir, volume).map_err(io_error(&volume.path(dir)))?;
    }
    if !matches!(intent, Intent::Continue(_)) {
        survey.keys = KeyListing::read(&location.key_dir).map_err(io_error(&location.key_dir))?;
        survey.allows_new_cluster = dir.join(NEW_CLUSTER_FILE).exists();
        let mut dirs = Vec::from(Volume::STORES.map(|volume| volume.path(dir)));
        dirs.push(location.key_dir.clone());
        survey.unmounted = host::find_unmounted(&dirs);
    }
    Ok(survey)
}

/// Reads the stamp and the content of one store in `data_dir`.
pub(super) fn survey_store(
    files: &StampFiles<'_>,
    data_dir: &Path,
    volume: Volume,
) -> io::Result<StoreSurvey> {
    let dir = volume.path(data_dir);
    let is_accepted = dir.join(NEW_VOLUME).exists();
    Ok(StoreSurvey { is_accepted, stamp: files.read(volume)?, content: content(&dir)? })
}

/// Returns the kind of content that the directory of a store has.
pub(super) fn content(dir: &Path) -> io::Result<Content> {
    let Some(entries) = fs_util::if_exists(fs::read_dir(dir))? else {
        return Ok(Content::NoDirectory);
    };
    let mut content = Content::Nothing;
    for entry in entries {
        match entry? {
            entry if !is_data(&entry) => {}
            entry if entry.path().is_file() => return Ok(Content::Files),
            _ => content = Content::OnlyDirectories,
        }
    }
    Ok(content)
}

/// Returns `true` if an entry of a store's directory counts as that store's data.
pub(super) fn is_data(entry: &fs::DirEntry) -> bool {
    let is_other =
        |name: &str| name == LOST_AND_FOUND || name == NEW_VOLUME || is_part_of_stamp(name);
    !entry.file_name().to_str().is_some_and(is_other)
}
