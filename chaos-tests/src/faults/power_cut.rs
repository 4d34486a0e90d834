//! Simulates a power cut by rebuilding a killed process's data directory.
//!
//! The result contains all synced data and a chosen subset of the unsynced writes.
//! `preload/powercut.c` documents the shadow files that this module reads.

use std::{
    collections::BTreeMap,
    fmt, fs,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};
use rand::{RngExt as _, rngs::SmallRng};
use serde::{Deserialize, Serialize};

use super::FaultyDisk;

/// The disk sector size in bytes. A write that a power cut interrupts always ends on a sector
/// boundary.
const SECTOR_BYTES: u64 = 512;
/// The page size in bytes, which is the unit in which the page cache is written back.
const PAGE_BYTES: u64 = 4096;
/// The size in bytes of one record in the journal of file activity, which the disk fault library
/// writes.
const RECORD_BYTES: usize = 32;
/// The placeholder id for a file that the node never wrote to. The disk fault library has no id for
/// such a file.
const UNTRACKED_FILE: u64 = u64::MAX;

/// Selects which writes survive a power cut, among those that were not yet synced to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnsyncedWrites {
    /// The power cut loses every write that was not synced to disk.
    Lost,
    /// Only the first part of the most recent write survives the power cut. All other writes that
    /// were not synced to disk are lost.
    Torn,
    /// A random subset of the pages that were not synced to disk survives the power cut. For each
    /// directory, the unsynced changes to its list of files are randomly either all kept or all
    /// lost.
    SomePages,
    /// All unsynced writes survive.
    Preserved,
}

impl UnsyncedWrites {
    /// All variants, for tests that cycle through them.
    pub const ALL: [Self; 4] = [Self::Lost, Self::Torn, Self::SomePages, Self::Preserved];
}

impl fmt::Display for UnsyncedWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lost => "all unsynced writes lost",
            Self::Torn => "unsynced writes lost, the last one only in part",
            Self::SomePages => "some unsynced writes lost",
            Self::Preserved => "no writes lost",
        })
    }
}

/// The amount of unsynced data at the time of a simulated power cut, and the part of it that
/// survived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PowerCutReport {
    /// The number of bytes that had been written but not synced.
    pub unsynced_bytes: u64,
    /// The number of bytes that were not synced to disk but survived the power cut.
    pub surviving_bytes: u64,
}

/// Simulates a power cut on `disk`. The process that used the disk must have exited.
///
/// # Errors
/// Returns an error if the shadow files are malformed or the data directory cannot be rewritten.
pub fn simulate(
    disk: &FaultyDisk,
    unsynced: UnsyncedWrites,
    rng: &mut SmallRng,
) -> Result<PowerCutReport> {
    let journal = Journal::read(&disk.shadow_dir.join("journal"))?;
    let mut power_cut = PowerCut {
        disk,
        unsynced,
        rng,
        current_paths: current_paths(&disk.data_dir, &journal)?,
        rebuilt: BTreeMap::new(),
        journal,
        report: PowerCutReport::default(),
    };
    let staging_dir = disk.shadow_dir.join("after");
    fs::create_dir(&staging_dir)?;
    power_cut.rebuild_dir(None, &disk.data_dir, &staging_dir)?;
    let report = power_cut.report;
    // Replace only the contents of the data directory, so that the directory keeps its owner and
    // permissions.
    clear_dir(&disk.data_dir)?;
    for entry in fs::read_dir(&staging_dir)? {
        let entry = entry?;
        fs::rename(entry.path(), disk.data_dir.join(entry.file_name()))?;
    }
    clear_dir(&disk.shadow_dir)?;
    Ok(report)
}

/// Deletes the contents of a directory, but keeps the directory with its owner and mode.
///
/// # Errors
/// Returns an error if an entry cannot be removed.
pub fn clear_dir(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}

/// A node's file creations, deletions, writes and syncs, as recorded by the disk fault library.
#[derive(Debug, Default)]
struct Journal {
    /// Maps each inode number to the id that the disk fault library gave to the file that currently
    /// uses the inode.
    file_ids: BTreeMap<u64, u64>,
    /// The byte ranges written to each file since its last sync.
    dirty: BTreeMap<u64, Vec<(u64, u64)>>,
    /// The disk fault library's id for the file that the node wrote to most recently.
    last_written: Option<u64>,
}

impl Journal {
    fn read(path: &Path) -> Result<Self> {
        let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut journal = Self::default();
        let mut inodes = BTreeMap::new();
        for record in bytes.as_chunks::<RECORD_BYTES>().0 {
            let field = |index: usize| {
                let bytes =
                    record[8 * index..8 * index + 8].try_into().expect("the slice is 8 bytes long");
                u64::from_ne_bytes(bytes)
            };
            let (kind, file_id, start, end) = (field(0), field(1), field(2), field(3));
            match kind {
                1 => {
                    inodes.insert(file_id, start);
                    journal.file_ids.insert(start, file_id);
                }
                2 => {
                    let inode = inodes
                        .get(&file_id)
                        .context("the journal deletes a file that it never created")?;
                    journal.file_ids.remove(inode);
                }
                3 => {
                    journal.dirty.entry(file_id).or_default().push((start, end));
                    journal.last_written = Some(file_id);
                }
                4 => drop(journal.dirty.remove(&file_id)),
                _ => bail!("the journal contains a record of unknown kind {kind}"),
            }
        }
        Ok(journal)
    }
}

/// Returns the current path of each file in the data directory, keyed by the id that the disk fault
/// library gave to the file.
fn current_paths(data_dir: &Path, journal: &Journal) -> Result<BTreeMap<u64, PathBuf>> {
    let mut paths = BTreeMap::new();
    let mut dirs = vec![data_dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            let metadata = fs::symlink_metadata(&path)?;
            if let Some(file_id) = journal.file_ids.get(&metadata.ino()) {
                paths.insert(*file_id, path.clone());
            }
            if metadata.is_dir() {
                dirs.push(path);
            }
        }
    }
    Ok(paths)
}

/// A file or subdirectory in a node's data directory, as tracked by the disk fault library.
struct ShadowEntry {
    file_id: u64,
    is_dir: bool,
    name: String,
}

struct PowerCut<'a> {
    disk: &'a FaultyDisk,
    unsynced: UnsyncedWrites,
    rng: &'a mut SmallRng,
    current_paths: BTreeMap<u64, PathBuf>,
    /// The files that have been rebuilt. Another name for one of them is a hard link.
    rebuilt: BTreeMap<u64, PathBuf>,
    journal: Journal,
    report: PowerCutReport,
}

impl PowerCut<'_> {
    fn rebuild_dir(
        &mut self,
        file_id: Option<u64>,
        current_dir: &Path,
        staging_dir: &Path,
    ) -> Result<()> {
        let use_synced = match self.unsynced {
            UnsyncedWrites::Lost | UnsyncedWrites::Torn => true,
            UnsyncedWrites::SomePages => self.rng.random_bool(0.5),
            UnsyncedWrites::Preserved => false,
        };
        let entries = if use_synced {
            self.synced_entries(file_id)?
        } else {
            self.current_entries(current_dir)?
        };
        for ShadowEntry { file_id, is_dir, name } in entries {
            let target = staging_dir.join(&name);
            if is_dir {
                fs::create_dir(&target)?;
                self.rebuild_dir(Some(file_id), &current_dir.join(&name), &target)?;
            } else {
                self.rebuild_file(file_id, &target)?;
            }
        }
        Ok(())
    }

    /// Returns a directory's entries as of its last sync.
    fn synced_entries(&self, dir_id: Option<u64>) -> Result<Vec<ShadowEntry>> {
        let file_name = match dir_id {
            None => "names".to_owned(),
            Some(file_id) => format!("names.{file_id}"),
        };
        // If the listing file is missing, the directory was never synced, so none of its entries
        // are durable.
        let text = fs::read_to_string(self.disk.shadow_dir.join(file_name)).unwrap_or_default();
        let name = |line: &str| {
            let (file_id, name) = line
                .split_once(' ')
                .context("expected a file id and a name in the shadow directory listing")?;
            let digits = file_id.trim_start_matches('d');
            let is_dir = digits.len() < file_id.len();
            Ok(ShadowEntry { file_id: digits.parse()?, is_dir, name: name.to_owned() })
        };
        text.lines().map(name).collect()
    }

    /// Returns a directory's entries as the process left them.
    fn current_entries(&self, dir: &Path) -> Result<Vec<ShadowEntry>> {
        let mut result = Vec::new();
        // If the directory cannot be read, the node has deleted it, so return no entries.
        let Ok(entries) = fs::read_dir(dir) else { return Ok(result) };
        for entry in entries {
            let entry = entry?;
            let metadata = entry.metadata()?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let file_id =
                self.journal.file_ids.get(&metadata.ino()).copied().unwrap_or(UNTRACKED_FILE);
            result.push(ShadowEntry { file_id, is_dir: metadata.is_dir(), name });
        }
        Ok(result)
    }

    /// Creates `target` with the content that the file `file_id` has after the power cut.
    fn rebuild_file(&mut self, file_id: u64, target: &Path) -> Result<()> {
        if let Some(first) = self.rebuilt.get(&file_id).filter(|_| file_id != UNTRACKED_FILE) {
            return Ok(fs::hard_link(first, target)?);
        }
        self.rebuilt.insert(file_id, target.to_owned());
        let synced = self.disk.shadow_dir.join(file_id.to_string());
        // Start with the content that was synced to disk, by renaming the copy that the disk fault
        // library keeps.
        if synced.exists() {
            fs::rename(&synced, target)?;
        } else {
            fs::File::create(target)?;
        }
        let current_file = self.current_paths.get(&file_id).map(fs::File::open).transpose()?;
        let size = current_file
            .as_ref()
            .map_or(Ok(0), |file| file.metadata().map(|metadata| metadata.len()))?;
        // The recorded writes can include parts of the file that were later truncated. So limit
        // each written range to the file's current size.
        let mut dirty = self.journal.dirty.remove(&file_id).unwrap_or_default();
        dirty.iter_mut().for_each(|(_, end)| *end = size.min(*end));
        dirty.retain(|(start, end)| start < end);
        let surviving = self.surviving_ranges(file_id, &dirty);
        let bytes = |ranges: &[(u64, u64)]| ranges.iter().map(|(a, b)| b - a).sum::<u64>();
        self.report.unsynced_bytes += bytes(&dirty);
        self.report.surviving_bytes += bytes(&surviving);
        let Some(source) = current_file else { return Ok(()) };
        let dest = fs::File::options().write(true).open(target)?;
        for (start, end) in surviving {
            let mut bytes = vec![0; usize::try_from(end - start)?];
            source.read_exact_at(&mut bytes, start)?;
            dest.write_all_at(&bytes, start)?;
        }
        if self.unsynced == UnsyncedWrites::Preserved {
            dest.set_len(size)?;
        }
        Ok(())
    }

    /// Chooses the unsynced byte ranges of a file that survive.
    fn surviving_ranges(&mut self, file_id: u64, dirty: &[(u64, u64)]) -> Vec<(u64, u64)> {
        match self.unsynced {
            UnsyncedWrites::Lost => Vec::new(),
            UnsyncedWrites::Preserved => dirty.to_vec(),
            UnsyncedWrites::Torn => {
                let Some(&(start, end)) =
                    dirty.last().filter(|_| self.journal.last_written == Some(file_id))
                else {
                    return Vec::new();
                };
                let torn_at = self.rng.random_range(start..end);
                let torn_at = torn_at - torn_at % SECTOR_BYTES;
                if torn_at > start { vec![(start, torn_at)] } else { Vec::new() }
            }
            UnsyncedWrites::SomePages => {
                let mut surviving = Vec::new();
                for &(start, end) in dirty {
                    let mut offset = start;
                    while offset < end {
                        let next = end.min(offset - offset % PAGE_BYTES + PAGE_BYTES);
                        if self.rng.random_bool(0.5) {
                            surviving.push((offset, next));
                        }
                        offset = next;
                    }
                }
                surviving
            }
        }
    }
}
