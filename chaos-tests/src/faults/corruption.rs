//! Damage to files of a node that does not run: what rot, a bad controller or a hasty operator does.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use rand::{Rng as _, rngs::SmallRng, seq::IndexedRandom as _};
use serde::{Deserialize, Serialize};

/// The unit in which an old chunk is put back: that of the page cache.
const CHUNK_BYTES: usize = 4096;
/// Directories of a node's data whose files are damaged: log, state database, snapshots, pieces of blobs. Its
/// keys and its identity are not among them: without those a node says so and does not start.
const TARGET_DIRS: [&str; 4] = ["log", "state", "snapshots", "blobs"];

/// How a file is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CorruptionKind {
    /// One bit of what was written is wrong.
    FlippedBit,
    /// The end of what was written is missing.
    Truncated,
    /// A page is as it was a while ago.
    StaleChunk,
}

/// What is kept of a directory, to put a part of it back later.
#[derive(Debug)]
pub struct FileSnapshot {
    files: Vec<(PathBuf, Vec<u8>)>,
}

/// What was done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptionSite {
    /// In which file, below the node's data.
    pub file: PathBuf,
    /// From which byte on.
    pub offset: u64,
}

impl FileSnapshot {
    /// Copies the files of a node, which may be running.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn capture(data_dir: &Path) -> Result<Self> {
        // A file that goes while we look is none that could be put back.
        let read = |path: PathBuf| fs::read(&path).ok().map(|bytes| (path, bytes));
        Ok(Self { files: list_files(data_dir)?.into_iter().filter_map(read).collect() })
    }
}

/// Damages a file of `data`; `stash` is of a while ago. Nothing where there is nothing to damage
/// in this manner.
///
/// # Errors
/// When files cannot be read or written.
pub fn corrupt_file(
    data_dir: &Path,
    kind: CorruptionKind,
    snapshot: &FileSnapshot,
    rng: &mut SmallRng,
) -> Result<Option<CorruptionSite>> {
    let site = match kind {
        CorruptionKind::FlippedBit => flip_bit(pick_written_file(data_dir, rng)?, rng)?,
        CorruptionKind::Truncated => truncate(pick_written_file(data_dir, rng)?, rng)?,
        CorruptionKind::StaleChunk => restore_stale_chunk(snapshot, rng)?,
    };
    let Some((path, offset)) = site else { return Ok(None) };
    let file = path.strip_prefix(data_dir).unwrap_or(&path).to_owned();
    Ok(Some(CorruptionSite { file, offset }))
}

/// All files that may be damaged, in a fixed order.
fn list_files(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut directories: Vec<PathBuf> =
        TARGET_DIRS.iter().map(|name| data_dir.join(name)).collect();
    directories.retain(|directory| directory.is_dir());
    ensure!(!directories.is_empty(), "{} has none of {TARGET_DIRS:?}", data_dir.display());
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            match entry.file_type()?.is_dir() {
                true => directories.push(entry.path()),
                false => files.push(entry.path()),
            }
        }
    }
    files.sort();
    Ok(files)
}

/// A file that has something in it, and how long its written part is: the rest is reserved space. Each directory is
/// as likely, however many files it has.
fn pick_written_file(data_dir: &Path, rng: &mut SmallRng) -> Result<Option<(PathBuf, u64)>> {
    let mut files_by_dir: BTreeMap<PathBuf, Vec<(PathBuf, u64)>> = BTreeMap::new();
    for path in list_files(data_dir)? {
        let bytes = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
            let directory = path.strip_prefix(data_dir)?.iter().take(1).collect();
            files_by_dir.entry(directory).or_default().push((path, last as u64 + 1));
        }
    }
    let directories: Vec<_> = files_by_dir.into_values().collect();
    Ok(directories.choose(rng).and_then(|files| files.choose(rng)).cloned())
}

fn flip_bit(file: Option<(PathBuf, u64)>, rng: &mut SmallRng) -> Result<Option<(PathBuf, u64)>> {
    let Some((path, length)) = file else { return Ok(None) };
    let offset = rng.random_range(0..length);
    let file = fs::File::options().read(true).write(true).open(&path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 1 << rng.random_range(0..8);
    file.write_all_at(&byte, offset)?;
    file.sync_all()?;
    Ok(Some((path, offset)))
}

fn truncate(file: Option<(PathBuf, u64)>, rng: &mut SmallRng) -> Result<Option<(PathBuf, u64)>> {
    let Some((path, length)) = file else { return Ok(None) };
    let offset = rng.random_range(0..length);
    let file = fs::File::options().write(true).open(&path)?;
    file.set_len(offset)?;
    file.sync_all()?;
    Ok(Some((path, offset)))
}

fn restore_stale_chunk(
    snapshot: &FileSnapshot,
    rng: &mut SmallRng,
) -> Result<Option<(PathBuf, u64)>> {
    let mut stale = Vec::new();
    for (path, old) in &snapshot.files {
        let Ok(current) = fs::read(path) else { continue };
        let chunks = old.chunks_exact(CHUNK_BYTES).zip(current.chunks_exact(CHUNK_BYTES));
        let changed = chunks.enumerate().filter(|(_, (old, current))| old != current);
        stale.extend(changed.map(|(index, (old, _))| (path, (index * CHUNK_BYTES) as u64, old)));
    }
    let Some((path, offset, old)) = stale.choose(rng) else { return Ok(None) };
    let file = fs::File::options().write(true).open(path)?;
    file.write_all_at(old, *offset)?;
    file.sync_all()?;
    Ok(Some(((*path).clone(), *offset)))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn create_data_dir() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("log/1.log");
        fs::create_dir(dir.path().join("log")).unwrap();
        let mut bytes = vec![7; 3 * CHUNK_BYTES];
        bytes.resize(8 * CHUNK_BYTES, 0);
        fs::write(&file, bytes).unwrap();
        (dir, file)
    }

    #[test]
    fn each_corruption_kind_changes_only_written_bytes() {
        for seed in 0..50 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let (dir, file) = create_data_dir();
            let before = fs::read(&file).unwrap();
            let snapshot = FileSnapshot::capture(dir.path()).unwrap();
            let flipped = corrupt_file(dir.path(), CorruptionKind::FlippedBit, &snapshot, &mut rng)
                .unwrap()
                .unwrap();
            assert!(flipped.offset < 3 * CHUNK_BYTES as u64);
            let after = fs::read(&file).unwrap();
            let changed_bytes = before.iter().zip(&after).filter(|(a, b)| a != b).count();
            assert_eq!((changed_bytes, after.len()), (1, before.len()));
            // What it was a while ago comes back.
            let stale =
                corrupt_file(dir.path(), CorruptionKind::StaleChunk, &snapshot, &mut rng).unwrap();
            assert!(stale.is_some());
            assert_eq!(fs::read(&file).unwrap(), before);
            let none =
                corrupt_file(dir.path(), CorruptionKind::StaleChunk, &snapshot, &mut rng).unwrap();
            assert_eq!(none, None, "nothing is stale");
            let truncated =
                corrupt_file(dir.path(), CorruptionKind::Truncated, &snapshot, &mut rng)
                    .unwrap()
                    .unwrap();
            assert_eq!(truncated.file, Path::new("log/1.log"));
            assert_eq!(fs::metadata(&file).unwrap().len(), truncated.offset);
            assert!(truncated.offset < 3 * CHUNK_BYTES as u64);
        }
    }

    #[test]
    fn blob_chunks_are_picked_as_often_as_log() {
        let (dir, _) = create_data_dir();
        fs::create_dir_all(dir.path().join("blobs/7")).unwrap();
        for chunk in 0..50 {
            fs::write(dir.path().join(format!("blobs/7/{chunk}-0")), [7; 64]).unwrap();
        }
        let mut rng = SmallRng::seed_from_u64(1);
        let mut picks_log_file = || {
            let (path, _) = pick_written_file(dir.path(), &mut rng).unwrap().unwrap();
            path.starts_with(dir.path().join("log"))
        };
        let log_picks = (0..100).filter(|_| picks_log_file()).count();
        assert!((30..70).contains(&log_picks), "{log_picks}");
    }

    #[test]
    fn directory_without_node_data_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        assert!(FileSnapshot::capture(dir.path()).is_err());
    }
}
