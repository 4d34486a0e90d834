//! Corrupts each kind of file in a node's data directory and checks recovery.
//!
//! Startup must either recover the exact data or report the affected groups. It must never return
//! wrong or incomplete data, panic or hang. Set `CORRUPTION_ROUNDS` to multiply the number of
//! iterations.

mod node;
mod sled_segments;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use heliograph_storage::{Error, GroupId};

use self::node::{GroupData, RecoveredGroup, TestNode, read_files, recover_all, write_files};
use crate::test_rng::TestRng;

type Files = BTreeMap<PathBuf, Vec<u8>>;

/// Test data for the corruption tests: a node's files after a clean shutdown, earlier versions of
/// those files, and the data that each group should contain.
struct Sample {
    current: Files,
    history: Vec<Files>,
    expected: BTreeMap<GroupId, GroupData>,
}

/// Returns the shared sample, built by running a node several times and copying its files along the
/// way.
fn sample() -> &'static Sample {
    static SAMPLE: OnceLock<Sample> = OnceLock::new();
    SAMPLE.get_or_init(|| {
        let dir = crate::scratch::dir();
        let dir = dir.path();
        let mut rng = TestRng::new(1);
        let mut history = Vec::new();
        let mut expected = BTreeMap::new();
        for restart in 0..3 {
            let mut node = TestNode::open(dir, expected);
            for round in 0..5 {
                node.write_random_entries(&mut rng, 60);
                node.checkpoint();
                if round == 2 {
                    node.snapshot(40);
                }
                history.push(read_files(dir));
            }
            if restart < 2 {
                node.write_random_entries(&mut rng, 20);
            }
            // Write a checkpoint before closing the test node, as a real node does when it shuts
            // down.
            node.checkpoint();
            expected = node.close();
        }
        Sample { current: read_files(dir), history, expected }
    })
}

#[derive(Clone, Copy, Debug)]
enum CorruptionKind {
    BitFlip,
    Truncate,
    StaleChunk(usize),
    StaleFile,
    Delete,
}

impl Sample {
    /// Returns the sample's files with `file` corrupted, or `None` if this kind of corruption
    /// changes nothing.
    fn corrupt_file(&self, file: &Path, kind: CorruptionKind, rng: &mut TestRng) -> Option<Files> {
        let mut files = self.current.clone();
        let content = files.get_mut(file)?;
        match kind {
            CorruptionKind::Delete => {
                files.remove(file);
                return Some(files);
            }
            CorruptionKind::BitFlip => {
                let offset = rng.below(used_len(content)?) as usize;
                content[offset] ^= 1 << rng.below(8);
            }
            CorruptionKind::Truncate => {
                content.truncate(rng.below(content.len() as u64) as usize);
            }
            CorruptionKind::StaleFile => {
                let old = self.older(file, rng)?;
                if old == content {
                    return None;
                }
                content.clone_from(old);
            }
            CorruptionKind::StaleChunk(bytes) => {
                let old = self.older(file, rng)?;
                let chunks = content.len().min(old.len()).div_ceil(bytes);
                let range = |chunk: usize| {
                    chunk * bytes..((chunk + 1) * bytes).min(content.len()).min(old.len())
                };
                let differing: Vec<_> = (0..chunks)
                    .map(range)
                    .filter(|range| content[range.clone()] != old[range.clone()])
                    .collect();
                let range = differing.get(rng.below(differing.len().max(1) as u64) as usize)?;
                content[range.clone()].copy_from_slice(&old[range.clone()]);
            }
        }
        (files[file] != self.current[file]).then_some(files)
    }

    /// Returns a random earlier version of `file`. For a snapshot, any earlier snapshot of the same
    /// group qualifies.
    fn older(&self, file: &Path, rng: &mut TestRng) -> Option<&Vec<u8>> {
        let group = |path: &Path| {
            let name = path.file_name()?.to_str()?;
            Some(name.strip_suffix(".snapshot")?.split_once('-')?.0.to_owned())
        };
        let is_same =
            |path: &Path| path == file || (group(path).is_some() && group(path) == group(file));
        let older = self.history.iter().flat_map(|files| files.iter());
        let mut older: Vec<_> = older
            .filter(|(path, content)| is_same(path) && **content != self.current[file])
            .map(|(_, content)| content)
            .collect();
        older.dedup();
        (!older.is_empty()).then(|| older[rng.below(older.len() as u64) as usize])
    }
}

/// Returns a file's length without its preallocated trailing zeros.
fn used_len(content: &[u8]) -> Option<u64> {
    content.iter().rposition(|byte| *byte != 0).map(|last| last as u64 + 1)
}

/// Outcome of recovering from corrupted files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// Recovery returned the correct data for every group. The data was either intact or was
    /// rebuilt from other files.
    Correct,
    /// Some groups were reported as corrupt, and the others were intact.
    Reported,
    /// Opening the stores failed with an error.
    OpenFailed,
}

fn verify_recovery(
    files: &Files,
    expected: &BTreeMap<GroupId, GroupData>,
    context: &str,
) -> Outcome {
    let dir = crate::scratch::dir();
    write_files(files, dir.path());
    let recovered = match recover_all(dir.path()) {
        Ok(recovered) => recovered,
        Err(Error::Corruption { .. } | Error::State(_) | Error::UnsupportedVersion { .. }) => {
            return Outcome::OpenFailed;
        }
        Err(error) => panic!("{context}: {error}"),
    };
    let mut outcome = Outcome::Correct;
    for (group, recovered) in recovered {
        match recovered {
            RecoveredGroup::Intact(data) => {
                let expected = &expected[&group];
                assert_eq!(data.last, expected.last, "{context}: end of the log of {group:?}");
                assert_eq!(data.vote, expected.vote, "{context}: vote of {group:?}");
                let wrong_row =
                    data.rows.iter().find(|(key, value)| expected.rows.get(*key) != Some(*value));
                let wrong_row = wrong_row.map(|(key, _)| key);
                assert_eq!(wrong_row, None, "{context}: {group:?} has a row with the wrong value");
                assert_eq!(
                    data.rows.len(),
                    expected.rows.len(),
                    "{context}: rows of {group:?} missing"
                );
            }
            RecoveredGroup::Corrupt(error) => {
                assert!(matches!(error, Error::Corruption { .. }), "{context}: {error}");
                outcome = Outcome::Reported;
            }
        }
    }
    outcome
}

fn iteration_multiplier() -> u64 {
    std::env::var("CORRUPTION_ROUNDS")
        .ok()
        .and_then(|iteration_multiplier| iteration_multiplier.parse().ok())
        .unwrap_or(1)
}

/// Corrupts the files for which `selected` returns `true`, and checks recovery after each
/// corruption. Each file is corrupted `count` times with each kind of corruption. Returns how often
/// each outcome occurred.
fn corrupt_and_verify(selected: impl Fn(&str) -> bool, count: u64) -> BTreeMap<Outcome, u32> {
    const KINDS: [CorruptionKind; 6] = [
        CorruptionKind::BitFlip,
        CorruptionKind::Truncate,
        CorruptionKind::StaleChunk(4 << 10),
        CorruptionKind::StaleChunk(64 << 10),
        CorruptionKind::StaleFile,
        CorruptionKind::Delete,
    ];
    let sample = sample();
    let mut outcomes = BTreeMap::new();
    for file in sample.current.keys().filter(|file| selected(&file.to_string_lossy())) {
        for kind in KINDS {
            let count = if matches!(kind, CorruptionKind::Delete) {
                1
            } else {
                count * iteration_multiplier()
            };
            for seed in 0..count {
                let context = format!("{kind:?} of {} seed {seed}", file.display());
                let mut rng = TestRng::new(seed);
                let Some(files) = sample.corrupt_file(file, kind, &mut rng) else { continue };
                let outcome = verify_recovery(&files, &sample.expected, &context);
                *outcomes.entry(outcome).or_default() += 1;
            }
        }
    }
    println!("{outcomes:?}");
    outcomes
}

#[test]
fn intact_files_recover_exact_data() {
    let sample = sample();
    assert_eq!(verify_recovery(&sample.current, &sample.expected, "nothing"), Outcome::Correct);
    let segments = sample.current.keys().filter(|file| file.starts_with("log")).count();
    assert!(segments > 2, "the sample should have several segments: {segments}");
}

#[test]
#[ignore = "slow"]
fn log_corruption_is_harmless_or_reported() {
    let outcomes = corrupt_and_verify(|file| file.starts_with("log/") && file.ends_with(".log"), 1);
    assert!(outcomes[&Outcome::Reported] > 0);
    assert_eq!(outcomes.get(&Outcome::OpenFailed), None);
}

#[test]
#[ignore = "slow"]
fn segment_index_corruption_is_harmless() {
    // Corrupt each segment index file 3 times with each kind of corruption. The total number of
    // cases varies between runs, because the number of index files depends on the timing of log
    // compaction.
    let outcomes = corrupt_and_verify(|file| file.ends_with(".outline"), 3);
    assert_eq!(outcomes.keys().copied().collect::<Vec<_>>(), [Outcome::Correct]);
}

#[test]
#[ignore = "slow"]
fn snapshot_corruption_is_harmless_or_reported() {
    let outcomes = corrupt_and_verify(|file| file.starts_with("snapshots/"), 2);
    assert!(outcomes[&Outcome::Reported] > 0);
    assert_eq!(outcomes.get(&Outcome::OpenFailed), None);
}

#[test]
#[ignore = "slow"]
fn corrupt_state_database_is_rebuilt() {
    let outcomes = corrupt_and_verify(|file| file == "state/db", 6);
    // Recovery must always succeed, because the node can rebuild the state database from its own
    // snapshots and log.
    assert_eq!(outcomes.keys().copied().collect::<Vec<_>>(), [Outcome::Correct]);
}

#[test]
#[ignore = "slow"]
fn auxiliary_state_file_corruption_is_harmless() {
    let outcomes = corrupt_and_verify(|file| file.starts_with("state/") && file != "state/db", 2);
    assert_eq!(outcomes.keys().copied().collect::<Vec<_>>(), [Outcome::Correct]);
}

#[test]
fn key_file_corruption_is_harmless_or_reported() {
    let outcomes =
        corrupt_and_verify(|file| file.starts_with("keys/") && file.ends_with(".key"), 1);
    assert!(outcomes[&Outcome::Reported] > 0);
    assert_eq!(outcomes.get(&Outcome::OpenFailed), None);
}

/// Starts a node on a copy of the sample's files.
fn start_node(dir: &Path) -> TestNode {
    let sample = sample();
    write_files(&sample.current, dir);
    TestNode::open(dir, sample.expected.clone())
}

#[test]
fn scrub_of_intact_files_under_load_finds_no_corruption() {
    let dir = crate::scratch::dir();
    let mut node = start_node(dir.path());
    let mut rng = TestRng::new(9);
    for round in 0..4 {
        let (corruptions, corrupt_groups) = node.scrub();
        assert_eq!(corruptions, 0);
        assert!(corrupt_groups.is_empty(), "{corrupt_groups:?}");
        node.write_random_entries(&mut rng, 30);
        node.checkpoint();
        if round % 2 == 1 {
            node.snapshot(10);
        }
    }
}

#[test]
fn scrub_detects_corruption_on_running_node() {
    for (kind, count) in [("log", 5), ("snapshot", 2)] {
        let mut reported = 0;
        for seed in 0..count * iteration_multiplier() {
            let dir = crate::scratch::dir();
            let mut node = start_node(dir.path());
            let mut rng = TestRng::new(100 + seed);
            // Write a few more log entries before corrupting a file. These writes make the log
            // record that all earlier bytes are synced, so damage to those bytes counts as
            // corruption.
            node.write_random_entries(&mut rng, 3);
            let current = read_files(dir.path());
            let selected =
                |file: &&PathBuf| file.extension().is_some_and(|extension| extension == kind);
            let selected: Vec<_> = current.keys().filter(selected).collect();
            let file = selected[rng.below(selected.len() as u64) as usize];
            let offset = rng.below(used_len(&current[file]).unwrap().saturating_sub(100)) as usize;
            let mut corrupt = current[file].clone();
            corrupt[offset] ^= 1 << rng.below(8);
            // Overwrite the file in place, because the node keeps it open.
            fs::write(dir.path().join(file), &corrupt).unwrap();
            let (corruptions, corrupt) = node.scrub();
            let is_detected = corruptions > 0 || !corrupt.is_empty();
            assert!(is_detected, "seed {seed}: byte {offset} of {}", file.display());
            reported += corrupt.len();
            node.close();
        }
        assert!(reported > 0, "corrupting a {kind} file should affect at least one group");
    }
}

#[test]
fn file_check_fails_if_next_start_would_not_find_the_log() {
    type Fault = fn(&Path);
    let delete: Fault = |path| fs::remove_file(path).unwrap();
    let empty: Fault = |path| fs::write(path, b"").unwrap();
    let replace_with_copy: Fault = |path| {
        fs::copy(path, path.with_extension("copy")).unwrap();
        fs::rename(path.with_extension("copy"), path).unwrap();
    };
    // The log's next write extends an emptied file again, and leaves zeros before its records.
    let zero: Fault = |path| fs::write(path, vec![0; fs::read(path).unwrap().len()]).unwrap();
    // The newest segment is still preallocated, so it is longer than all others.
    let replace_with_other: Fault = |path| {
        let files = fs::read_dir(path.parent().unwrap()).unwrap().map(|it| it.unwrap().path());
        let newest = files.filter(|it| it.extension() == path.extension()).max().unwrap();
        fs::remove_file(path).unwrap();
        fs::copy(newest, path).unwrap();
    };
    for (case, (fault, is_active, is_usable)) in [
        (delete, false, false),
        (empty, false, false),
        (zero, false, false),
        (replace_with_other, false, false),
        (replace_with_copy, false, true),
        (delete, true, false),
        (empty, true, false),
        (replace_with_copy, true, false),
        (zero, true, false),
    ]
    .into_iter()
    .enumerate()
    {
        let dir = crate::scratch::dir();
        let node = start_node(dir.path());
        node.check_log_files().unwrap();
        let files = read_files(dir.path());
        let mut segments = files.keys().filter(|it| it.extension().is_some_and(|it| it == "log"));
        let segment = segments.nth_back(usize::from(!is_active)).unwrap();
        fault(&dir.path().join(segment));
        assert_eq!(node.check_log_files().is_ok(), is_usable, "case {case}");
    }
}

#[test]
fn scrub_detects_file_that_was_deleted_or_replaced_while_open() {
    for (kind, is_replaced) in
        [("log", false), ("log", true), ("snapshot", false), ("snapshot", true)]
    {
        let dir = crate::scratch::dir();
        let node = start_node(dir.path());
        let is_intact = || matches!(node.scrub(), (0, groups) if groups.is_empty());
        assert!(is_intact());
        let files = read_files(dir.path());
        let file = files.keys().find(|file| file.extension().is_some_and(|it| it == kind));
        let path = dir.path().join(file.unwrap());
        fs::remove_file(&path).unwrap();
        if is_replaced {
            fs::write(&path, b"").unwrap();
        }
        assert!(!is_intact(), "{}", path.display());
    }
}
