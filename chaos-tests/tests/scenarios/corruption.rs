//! Damage to the files of one node of three, under traffic: a flipped bit, a file cut short, an old
//! chunk put back, into the log, the state database and the snapshots, and each time into a piece of a blob. Each is
//! found, the node mends by itself, nothing accepted is lost, and nothing that was not sent is ever delivered.
//!
//! A round has each damage once and each kind of file once; three rounds have every pair.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use heliograph_chaos_tests::{
    checker::Expectation,
    cluster::{ClusterOptions, LocalCluster},
    history::Fault,
    scenario::Scenario,
    workload::WorkloadConfig,
};
use rand::Rng as _;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::support::{RunParams, assert_passed, read_metric, wait_for_metric};

/// The node whose files are damaged.
const NODE: u16 = 3;
const EXPECTATION: Expectation =
    Expectation::three_nodes(Duration::from_secs(60), Duration::from_secs(30));
/// Far longer than anything here takes.
const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The unit in which an old chunk is put back: that of the page cache.
const PAGE_BYTES: usize = 4096;
/// The unit in which a snapshot is read.
const SNAPSHOT_BLOCK_BYTES: usize = 64 * 1024;
/// Where a file is damaged, in turn, in sixteenths of what is used of it: not every byte counts.
const OFFSET_SIXTEENTHS: [usize; 7] = [9, 5, 12, 3, 14, 7, 1];

/// Files as small, and checkpoints, snapshots and scrubs as often, that a short run has them all.
const SETTINGS: [(&str, &str); 6] = [
    ("HELIOGRAPH_STORAGE__LOG_SEGMENT_SIZE", "1MiB"),
    ("HELIOGRAPH_STORAGE__CHECKPOINT_AGE", "1s"),
    ("HELIOGRAPH_STORAGE__SNAPSHOT_AGE", "2s"),
    ("HELIOGRAPH_STORAGE__SNAPSHOT_LOG_SIZE", "2MiB"),
    ("HELIOGRAPH_STORAGE__SCRUB_INTERVAL", "1s"),
    ("HELIOGRAPH_STORAGE__SCRUB_RATE", "64MiB"),
];

/// Counts replicas that were found damaged, each to begin anew.
const CORRUPT_REPLICAS_METRIC: &str = "heliograph_cluster_corrupt_replicas_total";
/// Counts what the scrub found.
const SCRUB_CORRUPTIONS_METRIC: &str = "heliograph_cluster_scrub_corruptions_total";

/// What is done to a file.
#[derive(Clone, Copy, Debug)]
enum Corruption {
    /// A byte gets another bit.
    BitFlip,
    /// What follows is gone.
    Truncation,
    /// A chunk is as it was a while ago.
    StalePage,
}

const CORRUPTIONS: [Corruption; 3] =
    [Corruption::BitFlip, Corruption::Truncation, Corruption::StalePage];

/// A kind of file, and what a node that starts on a damaged one says when it has found it.
struct FileKind {
    name: &'static str,
    directory: &'static str,
    suffix: &'static str,
    /// How much of its beginning is damaged.
    max_offset: usize,
    expected_log: &'static str,
}

const FILE_KINDS: [FileKind; 3] = [
    FileKind {
        name: "a segment of the log",
        directory: "log",
        suffix: ".log",
        max_offset: usize::MAX,
        expected_log: "log is corrupt",
    },
    FileKind {
        name: "the state database",
        directory: "state",
        suffix: "db",
        max_offset: usize::MAX,
        expected_log: "state store is unreadable",
    },
    // At its ends a snapshot is looked at by the start, in between by the scrub and whoever reads it:
    // there it may be replaced before.
    FileKind {
        name: "a snapshot",
        directory: "snapshots",
        suffix: ".snapshot",
        max_offset: SNAPSHOT_BLOCK_BYTES,
        expected_log: "snapshot is corrupt, quarantining it",
    },
];

type FileContents = BTreeMap<PathBuf, Vec<u8>>;

impl FileKind {
    /// Its files with something in them, the one with the most first: what is in an old segment may
    /// not be needed any more.
    fn files(&self, data_dir: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(data_dir.join(self.directory))? {
            let path = entry?.path();
            if path.is_file() && path.to_string_lossy().ends_with(self.suffix) {
                // A running node may have removed it meanwhile.
                files.extend(fs::read(&path).ok().map(|content| (path, content)));
            }
        }
        files.retain(|(_, content)| used_len(content) > 0);
        files.sort_by_key(|(_, content)| std::cmp::Reverse(used_len(content)));
        Ok(files)
    }
}

/// How much of a file is not the zeros that were set aside for more.
fn used_len(content: &[u8]) -> usize {
    content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// `sound`, damaged at `part` sixteenths of its first `reach` bytes; `None` where there is nothing to
/// damage so.
fn corrupt_bytes(
    original: &[u8],
    before: &[u8],
    corruption: Corruption,
    sixteenths: usize,
    max_offset: usize,
) -> Option<Vec<u8>> {
    let offset = used_len(original).min(max_offset) * sixteenths / 16;
    let mut content = original.to_vec();
    match corruption {
        Corruption::BitFlip => *content.get_mut(offset)? ^= 0x20,
        Corruption::Truncation => content.truncate(offset),
        Corruption::StalePage => {
            // What was not written yet was zeros.
            let mut before = before.to_vec();
            before.resize(original.len(), 0);
            // Of a small file a part: all of it would be a whole file of an earlier time.
            let page_bytes = PAGE_BYTES.min(used_len(original) / 2).max(1);
            let page_range = |number: usize| {
                number * page_bytes..((number + 1) * page_bytes).min(original.len())
            };
            let differs =
                |number: &usize| original[page_range(*number)] != before[page_range(*number)];
            let pages = original.len().min(max_offset).div_ceil(page_bytes);
            let changed_pages: Vec<usize> = (0..pages).filter(differs).collect();
            let range = page_range(*changed_pages.get(changed_pages.len() * sixteenths / 16)?);
            content[range.clone()].copy_from_slice(&before[range]);
        }
    }
    (content != original).then_some(content)
}

/// The group of a snapshot, which its name tells.
fn snapshot_group(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?.strip_suffix(".snapshot")?;
    Some(name.split_once('-')?.0)
}

/// The file as it was; for a snapshot the one of its group.
fn find_old_version<'a>(files: &'a FileContents, file: &Path) -> Option<(&'a Path, &'a [u8])> {
    let group = snapshot_group(file);
    let is_match = |path: &Path| path == file || (group.is_some() && snapshot_group(path) == group);
    let found = files.iter().find(|(path, _)| is_match(path));
    found.map(|(path, content)| (path.as_path(), &content[..]))
}

/// Where `heliograph verify` finds damage that costs something in the stopped node's data: what was
/// damaged before in a part of the log that nobody needs any more costs nothing.
fn find_harmful_corruption(cluster: &LocalCluster) -> Result<Vec<PathBuf>> {
    let mut command = Command::new(cluster.initial_binary()?);
    command.arg("verify").arg(&cluster.node(NODE)?.data_dir).args(["--output", "json"]);
    let output = command.output()?;
    let report: Value = serde_json::from_slice(&output.stdout)
        .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    let found = report["damage"].as_array().context("verify tells of damage")?;
    let harmful = found.iter().filter_map(|found| {
        let path = PathBuf::from(found["path"].as_str()?);
        let is_needed = found["groups"].as_array().is_some_and(|groups| !groups.is_empty());
        (is_needed || path.ends_with("state/db")).then_some(path)
    });
    Ok(harmful.collect())
}

/// Damages a file of this kind of the stopped node where it costs something.
fn corrupt_file(
    cluster: &LocalCluster,
    kind: &FileKind,
    corruption: Corruption,
    before: &FileContents,
) -> Result<PathBuf> {
    let data_dir = &cluster.node(NODE)?.data_dir;
    for (path, original) in kind.files(data_dir)? {
        let old_version = find_old_version(before, &path);
        if snapshot_group(&path).is_some() && old_version.is_none_or(|(before, _)| before == path) {
            continue; // nothing to put back
        }
        for sixteenths in OFFSET_SIXTEENTHS {
            let old_version = old_version.map_or(&[][..], |(_, content)| content);
            let content =
                corrupt_bytes(&original, old_version, corruption, sixteenths, kind.max_offset);
            let Some(content) = content else { continue };
            fs::write(&path, content)?;
            if find_harmful_corruption(cluster)?
                .iter()
                .any(|found| found.starts_with(kind.directory))
            {
                return Ok(path);
            }
            fs::write(&path, &original)?;
        }
    }
    bail!("no place where {corruption:?} costs something")
}

/// Damages a piece of a blob that the stopped node is to have, with nothing where an old chunk would be: pieces do not
/// change. Answers which, and how it was.
fn corrupt_blob_chunk(
    cluster: &LocalCluster,
    corruption: Corruption,
) -> Result<(PathBuf, Vec<u8>)> {
    let count_missing = || {
        let replicas = cluster.read_digests(NODE)?;
        anyhow::Ok(replicas.iter().map(|replica| replica.missing_blobs).sum::<u64>())
    };
    // What was sent last may not have come here yet.
    let missing_before = count_missing()?;
    let mut chunks = Vec::new();
    for group in fs::read_dir(cluster.node(NODE)?.data_dir.join("blobs"))? {
        chunks.extend(fs::read_dir(group?.path())?.collect::<Result<Vec<_>, _>>()?);
    }
    // The oldest first, which wait all the time: one that is acknowledged meanwhile nobody fetches anew.
    chunks.sort_by_key(fs::DirEntry::file_name);
    for path in chunks.iter().map(fs::DirEntry::path) {
        let original = fs::read(&path)?;
        let content = corrupt_bytes(&original, &[], corruption, OFFSET_SIXTEENTHS[0], usize::MAX);
        fs::write(&path, content.context("a piece can be damaged in each manner")?)?;
        // What nobody holds any more costs nothing.
        if count_missing()? > missing_before {
            return Ok((path, original));
        }
        fs::write(&path, original)?;
    }
    bail!("the node has no blob")
}

/// Waits until the node has fetched the piece anew.
async fn wait_for_chunk_repair((path, original): (PathBuf, Vec<u8>)) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !fs::read(&path).is_ok_and(|content| content == original) {
        ensure!(Instant::now() < deadline, "{} is not fetched anew", path.display());
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until the node has snapshots, and answers the files of all kinds.
async fn wait_for_files(data_dir: &Path) -> Result<FileContents> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let [log, state, snapshots] = FILE_KINDS.each_ref().map(|kind| kind.files(data_dir));
        let snapshots = snapshots?;
        if !snapshots.is_empty() {
            return Ok(log?.into_iter().chain(state?).chain(snapshots).collect());
        }
        ensure!(Instant::now() < deadline, "no snapshot is written");
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the node has a snapshot of a group of which there was another one before. A replica that
/// begins anew has none at first.
async fn wait_for_newer_snapshot(data_dir: &Path, before: &mut FileContents) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut has_newer = false;
        for (path, content) in FILE_KINDS[2].files(data_dir)? {
            match find_old_version(before, &path) {
                Some((before, _)) => has_newer |= before != path,
                None => drop(before.insert(path, content)),
            }
        }
        if has_newer {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "no snapshot is replaced");
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the node's log says this, from a place on.
async fn wait_for_log(cluster: &LocalCluster, log_offset: usize, expected: &str) -> Result<()> {
    let path = &cluster.node(NODE)?.log;
    let deadline = Instant::now() + TIMEOUT;
    while !String::from_utf8_lossy(&fs::read(path)?[log_offset..]).contains(expected) {
        ensure!(Instant::now() < deadline, "node {NODE} does not say that {expected}");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Damages a file of this kind while the node is down; it must find that, and mend.
async fn corrupt_stopped_node(
    scenario: &mut Scenario,
    kind: &FileKind,
    corruption: Corruption,
    before: &mut FileContents,
) -> Result<()> {
    let started = Instant::now();
    let (data_dir, log) = {
        let node = scenario.cluster.node(NODE)?;
        (node.data_dir.clone(), node.log.clone())
    };
    if kind.directory == "snapshots" {
        wait_for_newer_snapshot(&data_dir, before).await?;
    }
    scenario.run_traffic(Duration::from_millis(300)).await?;
    let traffic_done = started.elapsed();
    scenario.inject(Fault::Stop { node: NODE }).await?;
    let unrepaired = find_harmful_corruption(&scenario.cluster)?;
    ensure!(unrepaired.is_empty(), "what was damaged before has not mended: {unrepaired:?}");
    // Before the rows are damaged that tell who holds it.
    let chunk = corrupt_blob_chunk(&scenario.cluster, corruption)?;
    let path = corrupt_file(&scenario.cluster, kind, corruption, before)?;
    let log_offset = fs::read(&log)?.len();
    let corrupted = started.elapsed();
    scenario.inject(Fault::Restart { nodes: vec![NODE] }).await?;
    let ready = started.elapsed();
    wait_for_log(&scenario.cluster, log_offset, kind.expected_log).await?;
    if kind.directory == "log" {
        wait_for_metric(&scenario.cluster, NODE, CORRUPT_REPLICAS_METRIC, 1.0).await?;
    }
    wait_for_chunk_repair(chunk).await?;
    let detected = started.elapsed();
    // The scrub finds damage in a sealed segment after the node was ready: it is not, until it has
    // mended.
    scenario.cluster.wait_ready(NODE).await?;
    eprintln!(
        "{corruption:?} of {}, {}: flowed {traffic_done:.1?}, damaged {corrupted:.1?}, ready {ready:.1?}, \
         found {detected:.1?}, mended {:.1?}",
        kind.name,
        path.strip_prefix(&data_dir)?.display(),
        started.elapsed()
    );
    Ok(())
}

/// Flips bits all over what was last written to the log of the running node, since much of it may not be
/// needed any more: the scrub finds them, and the replicas concerned begin anew.
async fn corrupt_running_node(scenario: &mut Scenario) -> Result<()> {
    let replicas = read_metric(&scenario.cluster, NODE, CORRUPT_REPLICAS_METRIC, "").await?;
    let corruptions = read_metric(&scenario.cluster, NODE, SCRUB_CORRUPTIONS_METRIC, "").await?;
    let mut files = FILE_KINDS[0].files(&scenario.cluster.node(NODE)?.data_dir)?;
    files.sort();
    let (path, content) = files.last().context("a log has files")?;
    let file = fs::File::options().write(true).open(path)?;
    for offset in (0..used_len(content)).skip(PAGE_BYTES).step_by(PAGE_BYTES) {
        file.write_all_at(&[content[offset] ^ 0x20], offset as u64)?;
    }
    let started = Instant::now();
    wait_for_metric(&scenario.cluster, NODE, SCRUB_CORRUPTIONS_METRIC, corruptions + 1.0).await?;
    wait_for_metric(&scenario.cluster, NODE, CORRUPT_REPLICAS_METRIC, replicas + 1.0).await?;
    scenario.cluster.wait_ready(NODE).await?;
    eprintln!("under the running node: found by the scrub, {:.1?}", started.elapsed());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn corruption_in_each_file_kind_is_detected_and_repaired() -> Result<()> {
    let mut run = RunParams::from_env(1);
    let first: usize = run.rng.random_range(0..FILE_KINDS.len());
    let mut options = ClusterOptions::three_nodes("damage");
    options.settings = SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let config = WorkloadConfig { parked_blobs: 4, ..WorkloadConfig::light() };
    let mut scenario = Scenario::start(options, config).await?;
    // What is put back is of this time.
    let mut before = wait_for_files(&scenario.cluster.node(NODE)?.data_dir.clone()).await?;
    for round in 0..run.rounds as usize {
        for (number, corruption) in CORRUPTIONS.into_iter().enumerate() {
            let kind = &FILE_KINDS[(first + round + number) % FILE_KINDS.len()];
            let repaired = corrupt_stopped_node(&mut scenario, kind, corruption, &mut before).await;
            let repaired = repaired.with_context(|| format!("{corruption:?} of {}", kind.name));
            repaired.inspect_err(|_| scenario.cluster.keep_logs())?;
        }
        corrupt_running_node(&mut scenario).await.inspect_err(|_| scenario.cluster.keep_logs())?;
    }
    scenario.run_traffic(Duration::from_millis(500)).await?;
    scenario.compare_replicas().await?;
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)
}
