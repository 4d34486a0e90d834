//! Tests with power loss and I/O failures at random points on a simulated disk.
//!
//! Acknowledged writes must survive, the recovered log must be a prefix of the submitted writes,
//! and a power loss must never be reported as corruption.

use std::{collections::BTreeMap, sync::mpsc};

use bytes::Bytes;

use super::{
    sim_disk::SimDisk,
    support::{
        GroupContents, TIMEOUT, callback_channel, entry, open, read_all_groups, read_group,
        write_and_wait,
    },
};
use crate::{Error, GroupId, LogPosition, LogStore, log::SegmentLog, test_rng::TestRng};

/// Number of random seeds. Each seed runs through several power losses.
const SEEDS: u64 = 150;
const RESTARTS: u64 = 6;

type Model = BTreeMap<GroupId, GroupContents>;
type PendingWrites = Vec<(usize, mpsc::Receiver<Result<(), Error>>)>;

#[derive(Clone, Debug)]
enum Step {
    Append { group: GroupId, term: u64, count: u64, bytes: usize },
    Vote { group: GroupId, vote: u64 },
    Truncate { group: GroupId, back: u64 },
    Purge { group: GroupId, ahead: u64 },
    Drop { group: GroupId },
}

fn random_step(rng: &mut TestRng) -> Step {
    let group = GroupId(rng.below(4) as u32);
    match rng.below(20) {
        0..12 => {
            let (count, bytes) = (1 + rng.below(6), 20 + rng.below(700) as usize);
            Step::Append { group, term: rng.below(5), count, bytes }
        }
        12..14 => Step::Vote { group, vote: rng.below(1000) },
        14..16 => Step::Truncate { group, back: rng.below(6) },
        16..19 => Step::Purge { group, ahead: rng.below(12) },
        _ => Step::Drop { group },
    }
}

/// Applies the same operation to the log and the model.
fn apply_step(
    step: &Step,
    log: &SegmentLog,
    model: &mut Model,
) -> mpsc::Receiver<Result<(), Error>> {
    let (done, result_rx) = callback_channel();
    match *step {
        Step::Append { group, term, count, bytes } => {
            let contents = model.entry(group).or_default();
            let next = contents.state.last.map_or(1, |last| last.index + 1);
            let entries: Vec<_> =
                (next..next + count).map(|index| entry(group, term, index, bytes)).collect();
            contents.entries.extend(entries.iter().cloned());
            contents.state.last = entries.last().map(|entry| entry.position);
            log.append(group, entries, done);
        }
        Step::Vote { group, vote } => {
            let vote = Bytes::from(vote.to_string());
            model.entry(group).or_default().state.vote = Some(vote.clone());
            log.save_vote(group, vote, done);
        }
        Step::Truncate { group, back } => {
            let last = model.get(&group).and_then(|contents| contents.state.last);
            let index = last.map(|last| last.index.saturating_sub(back));
            if let Some(contents) = model.get_mut(&group) {
                contents.entries.retain(|entry| Some(entry.position.index) <= index);
                let last = contents.entries.last().map(|entry| entry.position);
                contents.state.last = last.or(contents.state.purged);
            }
            log.truncate_after(group, index, done);
        }
        Step::Purge { group, ahead } => {
            let contents = model.entry(group).or_default();
            let index = contents.state.purged.map_or(0, |purged| purged.index) + ahead;
            let up_to = LogPosition { term: 9, index };
            if contents.state.purged.is_none_or(|purged| purged.index < index) {
                contents.entries.retain(|entry| entry.position.index > index);
                contents.state.purged = Some(up_to);
                let last = contents.entries.last().map(|entry| entry.position);
                contents.state.last = last.or(Some(up_to));
            }
            log.purge(group, up_to, done);
        }
        Step::Drop { group } => {
            model.remove(&group);
            log.drop_group(group, done);
        }
    }
    result_rx
}

/// Runs random log operations until all are done or the simulated disk fails. Returns all states
/// that the log may correctly have after recovery.
fn run_workload(log: &SegmentLog, start: &Model, rng: &mut TestRng) -> Vec<Model> {
    let mut states = vec![start.clone()];
    let mut pending: PendingWrites = Vec::new();
    let mut model = start.clone();
    let mut acknowledged = 0;
    for number in 1..=60 {
        let result_rx = apply_step(&random_step(rng), log, &mut model);
        states.push(model.clone());
        pending.push((number, result_rx));
        if rng.below(3) == 0 {
            // Sometimes build segment index files, which must not change the state that recovery
            // finds. Ignore errors, because the simulated disk may have failed.
            let _ = log.build_indexes(8 << 10);
        }
        if rng.below(4) == 0 && !await_writes(&mut pending, &mut acknowledged) {
            break;
        }
    }
    await_writes(&mut pending, &mut acknowledged);
    states.split_off(acknowledged)
}

/// Waits for all pending writes. Returns `false` if any failed.
fn await_writes(pending: &mut PendingWrites, acknowledged: &mut usize) -> bool {
    let mut all_ok = true;
    for (number, result_rx) in pending.drain(..) {
        match result_rx.recv_timeout(TIMEOUT).expect("the callback should run before the timeout") {
            Ok(()) => {
                assert!(all_ok, "a write succeeded after an earlier write failed");
                *acknowledged = number;
            }
            Err(_) => all_ok = false,
        }
    }
    all_ok
}

fn assert_state_is_possible(log: &SegmentLog, possible: &[Model], context: &str) -> Model {
    assert_scrub_clean(log, context);
    let contents = read_all_groups(log);
    let summaries = || possible.iter().map(summarize).collect::<Vec<_>>();
    assert!(
        possible.contains(&contents),
        "{context}: {:?} is none of {:#?}",
        summarize(&contents),
        summaries()
    );
    contents
}

/// Asserts that a full scrub finds no corruption.
fn assert_scrub_clean(log: &SegmentLog, context: &str) {
    loop {
        let step = log.scrub(4 << 10).expect("no disk fault is injected");
        assert_eq!(step.corruptions, 0, "{context}: the scrub found corruption");
        if step.is_last {
            return;
        }
    }
}

/// Returns a short summary of the model for assertion messages.
fn summarize(model: &Model) -> Vec<String> {
    let groups = model.iter().map(|(group, contents)| {
        let (state, entries) = (&contents.state, &contents.entries);
        let index = |position: Option<LogPosition>| position.map(|p| (p.term, p.index));
        let first = entries.first().map(|entry| entry.position.index);
        let (purged, last) = (index(state.purged), index(state.last));
        format!("{}: {first:?} +{} {purged:?} {last:?} {:?}", group.0, entries.len(), state.vote)
    });
    groups.collect()
}

#[test]
#[ignore = "slow"]
fn acknowledged_writes_survive_power_loss_at_any_point() {
    for seed in 0..SEEDS {
        let (disk, mut rng) = (SimDisk::new(seed), TestRng::new(!seed));
        let mut possible = vec![Model::new()];
        for restart in 0..RESTARTS {
            let context = format!("seed {seed}, restart {restart}");
            let (log, report) = open(&disk).expect("no disk fault is injected");
            assert!(
                report.corruptions.is_empty() && report.corrupt_groups.is_empty(),
                "{context} {report:?}"
            );
            let start = assert_state_is_possible(&log, &possible, &context);
            disk.crash_after(rng.below(120));
            possible = run_workload(&log, &start, &mut rng);
            // In half of the runs, start closing the log cleanly. The simulated crash may interrupt
            // the close.
            if rng.below(2) == 0 {
                log.close();
            }
            disk.crash_after(0);
            drop(log);
            disk.power_cut();
        }
    }
}

#[test]
#[ignore = "slow"]
fn io_failures_lose_no_acknowledged_writes() {
    for seed in 0..SEEDS {
        let (disk, mut rng) = (SimDisk::new(seed), TestRng::new(!seed));
        let mut possible = vec![Model::new()];
        for restart in 0..RESTARTS {
            let context = format!("seed {seed}, restart {restart}");
            disk.fail_after(rng.below(100));
            let opened = open(&disk);
            let Ok((log, report)) = opened else {
                assert!(disk.clear_faults(), "{context}: open failed without an injected fault");
                continue;
            };
            assert!(
                report.corruptions.is_empty() && report.corrupt_groups.is_empty(),
                "{context} {report:?}"
            );
            // Cancel the scheduled disk failure. Do not assert that it is still pending, because
            // background compaction may already have triggered it.
            disk.clear_faults();
            let start = assert_state_is_possible(&log, &possible, &context);
            disk.fail_after(rng.below(60));
            possible = run_workload(&log, &start, &mut rng);
            drop(log);
            disk.clear_faults();
            // In half of the runs, reopen the log and then simulate a power loss. This checks that
            // reopening has synced the data that the I/O failure left unsynced.
            if rng.below(2) == 0 {
                let (log, _) = open(&disk).expect("disk faults were cleared");
                possible = vec![assert_state_is_possible(&log, &possible, &context)];
                disk.crash_after(0);
                drop(log);
                disk.power_cut();
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn power_loss_during_open_loses_no_data() {
    for seed in 0..SEEDS {
        let (disk, mut rng) = (SimDisk::new(seed), TestRng::new(!seed));
        let (log, _) = open(&disk).expect("no disk fault is injected");
        let possible = run_workload(&log, &Model::new(), &mut rng);
        disk.crash_after(0);
        drop(log);
        disk.power_cut();
        for crash_after in 0..25 {
            disk.crash_after(crash_after);
            drop(open(&disk));
            disk.power_cut();
            let (log, report) = open(&disk).expect("no disk fault is injected");
            assert!(
                report.corruptions.is_empty() && report.corrupt_groups.is_empty(),
                "seed {seed} {report:?}"
            );
            assert_state_is_possible(
                &log,
                &possible,
                &format!("seed {seed}, crash after {crash_after} operations"),
            );
            disk.crash_after(0);
            drop(log);
            disk.power_cut();
        }
    }
}

/// If the end of a killed process's log is lost, recovery must report every group that lost
/// acknowledged writes.
#[test]
fn lost_tail_is_never_mistaken_for_torn_write() {
    let spare_group = GroupId(9);
    let mut reported = 0;
    for seed in 0..SEEDS {
        let (disk, mut rng) = (SimDisk::new(seed), TestRng::new(!seed));
        let (log, _) = open(&disk).expect("no disk fault is injected");
        let states = run_workload(&log, &Model::new(), &mut rng);
        let model = states.last().expect("there is at least one possible state");
        for vote in ["1", "2"] {
            // Make two extra writes, so that the watermark file shows all earlier writes as synced.
            // Two are needed, because the log records a write in that file only after acknowledging
            // the write.
            let vote = Bytes::from_static(vote.as_bytes());
            write_and_wait(&log, |log, done| log.save_vote(spare_group, vote, done))
                .expect("the write should succeed");
        }
        let mut files = disk.contents();
        let segments = files.iter_mut().filter(|(path, _)| path.to_string_lossy().ends_with("log"));
        let (_, bytes) = segments.last().expect("a segment should exist");
        let used =
            bytes.iter().rposition(|byte| *byte != 0).expect("the segment should contain data");
        let offset = rng.below(used as u64) as usize;
        match rng.below(2) {
            0 => bytes.truncate(offset),
            _ => bytes[offset..].fill(0),
        }
        let (log, report) = open(&SimDisk::with_files(&files, seed))
            .expect("corruption should not make the open fail");
        for (group, contents) in model.iter().filter(|(group, _)| log.groups().contains(group)) {
            if !report.corrupt_groups.contains_key(group) {
                let actual = read_group(&log, *group).expect("the group should be readable");
                assert_eq!(actual, *contents, "seed {seed}: {report:?}");
            }
        }
        reported += u64::from(!report.corruptions.is_empty());
    }
    assert!(reported > SEEDS * 8 / 10, "only {reported} of {SEEDS} losses were reported");
}

#[test]
fn check_detects_disk_that_ignores_syncs() {
    // Verify that the checks can fail: without syncs, a power loss drops acknowledged writes.
    let mut lost = 0;
    for seed in 0..20 {
        let (disk, mut rng) = (SimDisk::ignoring_syncs(seed), TestRng::new(!seed));
        let Ok((log, _)) = open(&disk) else { continue };
        let possible = run_workload(&log, &Model::new(), &mut rng);
        drop(log);
        disk.power_cut();
        let is_intact = open(&disk).is_ok_and(|(log, report)| {
            report.corruptions.is_empty()
                && report.corrupt_groups.is_empty()
                && possible.contains(&read_all_groups(&log))
        });
        lost += u32::from(!is_intact);
    }
    assert!(lost > 10, "only {lost} of 20 power losses were detected");
}
