use std::{path::PathBuf, time::Duration};

use bytes::Bytes;
use tempfile::TempDir;

use super::*;
use crate::{
    Keyring, SledConfig, SledStore, StateOpenOutcome, StateStore,
    state::{sled_open::DATABASE_FILE, sled_record::MANIFEST_FILE, sled_trust::PreOpenCheck},
};

/// Each commit writes about 1 MiB to sled, so that there are several segments.
const COMMITS: u8 = 20;
const PADDING_BYTES: usize = 50_000;
const PADDINGS: u8 = 20;
const VALUE_BYTES: usize = 200;
const ROWS: u32 = 2_000;

fn open(dir: &Path) -> (SledStore, StateOpenOutcome) {
    // Files are copied while nobody writes to them.
    let config = SledConfig { flush_interval: Duration::from_secs(3600), ..SledConfig::default() };
    SledStore::open(dir, config).unwrap()
}

fn commit(store: &SledStore, fill: u8) {
    // Rows alone take hundreds of thousands to fill a segment.
    for padding in 0..PADDINGS {
        store.put_system(&[9, padding], &[fill; PADDING_BYTES]).unwrap();
    }
    let row = |row: u32| {
        let value = Bytes::from(vec![fill; VALUE_BYTES + row as usize % 50]);
        (Bytes::from(format!("row {row:04}")), Some(value))
    };
    store.commit((0..ROWS).map(row).collect()).unwrap();
}

fn copy_database(from: &Path, to: &Path) {
    fs::create_dir_all(to.join("blobs")).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

/// A database as a process that is killed leaves it, with a second life's log for a start to read.
fn killed() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    for run in 0..2 {
        let (store, outcome) = open(&live);
        assert_eq!(outcome, StateOpenOutcome::Opened);
        (0..COMMITS).for_each(|number| commit(&store, run * COMMITS + number));
        if run == 1 {
            copy_database(&live, &dir.path().join("killed"));
        }
    }
    let killed = dir.path().join("killed");
    (dir, killed)
}

fn is_log_intact(dir: &Path) -> bool {
    let file = File::open(dir.join(DATABASE_FILE)).unwrap();
    let Some(manifest) = SegmentManifest::read(dir).unwrap() else { return false };
    let scan = LogScan::scan(&file).unwrap();
    scan.is_intact(&file, &manifest, replay_start(dir).unwrap()).unwrap()
}

#[test]
fn open_skips_full_verification_after_stop_or_kill() {
    let (dir, killed) = killed();
    for path in [&killed, &dir.path().join("live")] {
        for _ in 0..3 {
            assert!(is_log_intact(path));
            let (store, outcome) = open(path);
            assert_eq!(outcome, StateOpenOutcome::Opened);
            assert!(!store.did_full_verification());
            commit(&store, 99);
        }
    }
}

#[test]
fn open_with_missing_or_stale_manifest_verifies_all_rows() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let manifest = state.join(MANIFEST_FILE);
    let (store, _) = open(&state);
    commit(&store, 1);
    let old = fs::read(&manifest).unwrap();
    (2..5).for_each(|fill| commit(&store, fill));
    drop(store);
    fs::write(&manifest, old).unwrap();
    assert!(open(&state).0.did_full_verification());
    assert!(!open(&state).0.did_full_verification(), "that start left a record");
    fs::remove_file(&manifest).unwrap();
    assert!(open(&state).0.did_full_verification());
}

#[test]
fn failed_store_leaves_no_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let (store, _) = open(&state);
    commit(&store, 1);
    store.mark_failed(&crate::Error::Corruption {
        path: state.clone(),
        offset: 0,
        reason: "found",
    });
    drop(store);
    assert_eq!(SegmentManifest::read(&state).unwrap(), None);
    assert!(open(&state).0.did_full_verification());
}

/// sled clears what it cannot read, so that a later start would find nothing amiss.
#[test]
fn interrupted_verification_is_repeated_on_next_open() {
    let (_dir, killed) = killed();
    let (from, bytes) = replayed_segments(&killed)[1];
    let file = File::options().write(true).open(killed.join(DATABASE_FILE)).unwrap();
    file.write_all_at(&[0; 64], from + bytes as u64 / 2).unwrap();
    assert!(PreOpenCheck::run_or_invalidate(&killed).unwrap().is_none());
    let config = SledConfig { flush_interval: Duration::from_secs(3600), ..SledConfig::default() };
    // It ends before it has read them.
    drop(SledStore::open_unverified(&killed, &config, &Keyring::unencrypted()));
    let (store, _) = open(&killed);
    assert!(store.did_full_verification());
}

/// Where the messages of the segments that a start would read stand in the file.
fn replayed_segments(dir: &Path) -> Vec<(u64, usize)> {
    let file = File::open(dir.join(DATABASE_FILE)).unwrap();
    let replay = replay_start(dir).unwrap();
    let scan = LogScan::scan(&file).unwrap();
    let segments = scan.slots.iter().enumerate().filter_map(|(at, slot)| match slot {
        SegmentSlot::Lsn(lsn) if lsn + SEGMENT_BYTES_U64 > replay => Some((at, *lsn)),
        _ => None,
    });
    let end = |(at, lsn)| {
        (at as u64 * SEGMENT_BYTES_U64, scan_segment(&read_segment(&file, at).unwrap(), lsn).0)
    };
    segments.map(end).collect()
}

#[test]
fn incremental_scan_matches_full_scan() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let (store, _) = open(&state);
    let file = File::open(state.join(DATABASE_FILE)).unwrap();
    let mut ends = vec![0];
    for fill in 0..COMMITS {
        commit(&store, fill);
        let full_scan = LogScan::scan(&file).unwrap();
        let (at, lsn) = last_segment(&full_scan.slots).unwrap();
        assert_eq!(
            full_scan.end,
            lsn + scan_segment(&read_segment(&file, at).unwrap(), lsn).0 as u64
        );
        for known_end in &ends {
            assert_eq!(
                LogScan::scan_from(&file, *known_end).unwrap(),
                full_scan,
                "from {known_end}"
            );
        }
        ends.push(full_scan.end);
    }
    assert!(ends.windows(2).all(|pair| pair[0] < pair[1]), "{ends:?}");
    assert!(ends.last().unwrap() / SEGMENT_BYTES_U64 >= 2, "several segments: {ends:?}");
}

#[test]
fn log_corruption_is_detected() {
    let (_dir, killed) = killed();
    let segments = replayed_segments(&killed);
    assert!(segments.len() > 2, "{segments:?}");
    let file = File::options().read(true).write(true).open(killed.join(DATABASE_FILE)).unwrap();
    let mut rng_state = 7_u64;
    let mut next_below = |bound: usize| {
        rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (rng_state >> 33) as usize % bound
    };
    for round in 0..200 {
        let (from, bytes) = segments[next_below(segments.len())];
        // Within the part that is log: what follows is left over.
        let at = from + next_below(bytes) as u64;
        let mut before =
            vec![0; if round % 2 == 0 { 1 } else { 512.min((from + bytes as u64 - at) as usize) }];
        file.read_exact_at(&mut before, at).unwrap();
        let mut after = before.clone();
        after[0] ^= 1 << next_below(8);
        if round % 2 != 0 {
            after.fill(0);
        }
        file.write_all_at(&after, at).unwrap();
        assert!(
            before == after || !is_log_intact(&killed),
            "trial {round}: {} bytes at {at}",
            before.len()
        );
        file.write_all_at(&before, at).unwrap();
    }
    assert!(is_log_intact(&killed));
}

#[test]
fn stale_segment_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let (store, _) = open(&state);
    (0..COMMITS).for_each(|fill| commit(&store, fill));
    let old = fs::read(state.join(DATABASE_FILE)).unwrap();
    (0..3 * COMMITS).for_each(|fill| commit(&store, 100 + fill));
    drop(store);
    let new = fs::read(state.join(DATABASE_FILE)).unwrap();
    let file = File::options().write(true).open(state.join(DATABASE_FILE)).unwrap();
    let mut differing = 0;
    for (at, (old, new)) in old.chunks(SEGMENT_BYTES).zip(new.chunks(SEGMENT_BYTES)).enumerate() {
        // Nothing of it is older where the file ended in it.
        if new.starts_with(old) {
            continue;
        }
        differing += 1;
        file.write_all_at(old, at as u64 * SEGMENT_BYTES_U64).unwrap();
        assert!(!is_log_intact(&state), "segment {at}");
        file.write_all_at(new, at as u64 * SEGMENT_BYTES_U64).unwrap();
    }
    assert!(differing > 0 && is_log_intact(&state));
}
