//! Tests for the `LD_PRELOAD` library that injects disk faults.
//!
//! A simulated power cut must lose only unsynced data, and errors must follow the fault rules. The
//! tests run their own binary as a child process with the library loaded.
#![allow(clippy::unwrap_used, reason = "a panic in the child process fails the test")]

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    process::Command,
};

use anyhow::{Result, ensure};
use heliograph_chaos_tests::faults::{FaultyDisk, PowerCutReport, UnsyncedWrites, disk, power_cut};
use rand::{SeedableRng as _, rngs::SmallRng};
use rustix::fs::{FallocateFlags, fallocate};

/// Environment variable that passes the data directory to the child process.
const DIR_ENV: &str = "HELIOGRAPH_TEST_DIR";
const STEP_ENV: &str = "HELIOGRAPH_TEST_PART";
/// Size of the last write. It spans so many sectors that a power cut almost always tears it.
const TORN_WRITE_BYTES: usize = 1 << 20;

fn write_file(path: &Path, content: &str) -> File {
    let mut file = File::create(path).unwrap();
    file.write_all(content.as_bytes()).unwrap();
    file
}

fn sync_dir(path: &Path) {
    File::open(path).unwrap().sync_all().unwrap();
}

/// Entry point of the child process.
#[test]
#[ignore = "runs only as a child process of other tests"]
fn child_process() {
    let (Ok(dir), Ok(step)) = (std::env::var(DIR_ENV), std::env::var(STEP_ENV)) else { return };
    let dir = Path::new(&dir);
    match step.as_str() {
        "writes" => run_writes(dir),
        "resumes" => {
            // Sync a file that an earlier process wrote but did not sync. The file's data must then
            // survive a simulated power cut.
            File::open(dir.join("sub/left")).unwrap().sync_all().unwrap();
        }
        "fails" => assert_injected_errors(dir),
        "loses" => {
            let file = write_file(&dir.join("lost"), "never there");
            assert_eq!(file.sync_data().unwrap_err().raw_os_error(), Some(5));
            file.sync_data().unwrap();
            sync_dir(dir);
        }
        step => panic!("{step}"),
    }
}

fn run_writes(dir: &Path) {
    write_file(&dir.join("unsynced"), "gone");
    fs::create_dir(dir.join("sub")).unwrap();
    write_file(&dir.join("sub/synced"), "there").sync_data().unwrap();
    fs::hard_link(dir.join("sub/synced"), dir.join("linked")).unwrap();
    write_file(&dir.join("sub/left"), "later");
    sync_dir(&dir.join("sub"));
    sync_dir(dir);
    // Create, rename and delete files without syncing their directories afterward.
    write_file(&dir.join("nameless"), "synced").sync_all().unwrap();
    fs::rename(dir.join("sub/synced"), dir.join("sub/renamed")).unwrap();
    fs::remove_file(dir.join("kept")).unwrap();
    // Overwrite part of a synced file without syncing, and truncate another file with a sync.
    let file = File::options().write(true).open(dir.join("old")).unwrap();
    file.write_all_at(b"NEW", 0).unwrap();
    let file = File::options().write(true).open(dir.join("cut")).unwrap();
    file.set_len(1).unwrap();
    file.sync_all().unwrap();
    // Write this file last, because a simulated power cut may keep only a part of the last write.
    let file = File::options().write(true).open(dir.join("torn")).unwrap();
    file.write_all_at(&[b'x'; TORN_WRITE_BYTES], 0).unwrap();
}

fn assert_injected_errors(dir: &Path) {
    let file = File::create(dir.join("file")).unwrap();
    let result = fallocate(&file, FallocateFlags::empty(), 0, 1 << 20);
    assert_eq!(
        result,
        Err(rustix::io::Errno::NOSPC),
        "the fault should be injected, because rustix calls the C library"
    );
    // The injected "disk full" fault affects two writes. The first write stores only part of its
    // data, and the second write fails. The third write succeeds.
    assert_eq!((&file).write(b"1234").unwrap(), 2);
    assert_eq!((&file).write(b"34").unwrap_err().kind(), ErrorKind::StorageFull);
    assert_eq!((&file).write(b"34").unwrap(), 2);
    assert_eq!(rustix::fs::statvfs(dir).unwrap().f_bavail, 0);
    let read_only = File::create(dir.join("sub/new")).unwrap_err();
    assert_eq!(read_only.kind(), ErrorKind::ReadOnlyFilesystem);
    assert!(
        File::open(dir.join("sub/old")).is_ok(),
        "reads should work on a read-only file system"
    );
    let read_only = fs::rename(dir.join("sub/old"), dir.join("sub/other")).unwrap_err();
    assert_eq!(read_only.kind(), ErrorKind::ReadOnlyFilesystem);
}

/// Runs one step in a child process with the fault library loaded.
fn run_child(disk: &FaultyDisk, step: &str) -> Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["--exact", "child_process", "--ignored", "--nocapture"])
        .envs(disk.environment(7));
    command.env("LD_PRELOAD", disk::preload_library()?);
    let status = command.env(DIR_ENV, &disk.data_dir).env(STEP_ENV, step).status()?;
    ensure!(status.success(), "{step}: {status}");
    Ok(())
}

fn create_disk(base: &Path) -> Result<FaultyDisk> {
    let disk = FaultyDisk::new(&base.join("data"), base)?;
    for (name, content) in [("kept", "kept"), ("old", "old"), ("cut", "cut"), ("torn", "")] {
        write_file(&disk.data_dir.join(name), content);
    }
    Ok(disk)
}

fn read_file(disk: &FaultyDisk, name: &str) -> Option<String> {
    fs::read_to_string(disk.data_dir.join(name)).ok()
}

#[test]
fn power_cut_preserves_only_synced_data() -> Result<()> {
    let base = tempfile::tempdir()?;
    let disk = create_disk(base.path())?;
    run_child(&disk, "writes")?;
    let report = power_cut::simulate(&disk, UnsyncedWrites::Lost, &mut SmallRng::seed_from_u64(1))?;
    assert_eq!(
        report,
        PowerCutReport { unsynced_bytes: 4 + 5 + 3 + TORN_WRITE_BYTES as u64, surviving_bytes: 0 }
    );
    let assert_content =
        |name, content: Option<&str>| assert_eq!(read_file(&disk, name).as_deref(), content);
    assert_content("unsynced", Some(""));
    assert_content("sub/synced", Some("there"));
    assert_content("linked", Some("there"));
    assert_content("sub/renamed", None);
    assert_content("sub/left", Some(""));
    assert_content("nameless", None);
    assert_content("kept", Some("kept"));
    assert_content("old", Some("old"));
    assert_content("cut", Some("c"));
    assert_content("torn", Some(""));
    // Check that the simulated power cut emptied the shadow directory. The fault injection library
    // uses that directory to record which data would survive a power cut. After a power cut, the
    // library must start again from the surviving files.
    ensure!(fs::read_dir(&disk.shadow_dir)?.next().is_none());
    Ok(())
}

#[test]
fn unsynced_data_outlives_process_and_is_torn_or_preserved() -> Result<()> {
    let base = tempfile::tempdir()?;
    let torn = create_disk(base.path())?;
    run_child(&torn, "writes")?;
    run_child(&torn, "resumes")?;
    let mut rng = SmallRng::seed_from_u64(3);
    let report = power_cut::simulate(&torn, UnsyncedWrites::Torn, &mut rng)?;
    let remaining = read_file(&torn, "torn").unwrap_or_default().len();
    ensure!(
        remaining > 0 && remaining < TORN_WRITE_BYTES && remaining.is_multiple_of(512),
        "expected a partial write of whole sectors, got {remaining} bytes"
    );
    ensure!(report.surviving_bytes == remaining as u64, "{report:?}");
    assert_eq!(read_file(&torn, "sub/left").as_deref(), Some("later"));
    assert_eq!(read_file(&torn, "old").as_deref(), Some("old"));

    let base = tempfile::tempdir()?;
    let intact = create_disk(base.path())?;
    run_child(&intact, "writes")?;
    power_cut::simulate(&intact, UnsyncedWrites::Preserved, &mut rng)?;
    assert_eq!(read_file(&intact, "unsynced").as_deref(), Some("gone"));
    assert_eq!(read_file(&intact, "nameless").as_deref(), Some("synced"));
    assert_eq!(read_file(&intact, "sub/renamed").as_deref(), Some("there"));
    assert_eq!(read_file(&intact, "kept"), None);
    assert_eq!(read_file(&intact, "old").as_deref(), Some("NEW"));
    Ok(())
}

#[test]
fn injected_errors_follow_fault_rules() -> Result<()> {
    let base = tempfile::tempdir()?;
    let disk = create_disk(base.path())?;
    fs::create_dir(disk.data_dir.join("sub"))?;
    write_file(&disk.data_dir.join("sub/old"), "old");
    disk.set_rules(
        "allocate file ENOSPC\nwrite file ENOSPC count=2\nspace * free=0\nmodify sub/* EROFS",
    )?;
    run_child(&disk, "fails")
}

#[test]
fn later_sync_does_not_restore_data_lost_by_failed_sync() -> Result<()> {
    let base = tempfile::tempdir()?;
    let disk = create_disk(base.path())?;
    disk.set_rules("sync lost EIO count=1")?;
    run_child(&disk, "loses")?;
    power_cut::simulate(&disk, UnsyncedWrites::Lost, &mut SmallRng::seed_from_u64(1))?;
    // The data from the failed sync must be lost. The file may keep its length, but it must contain
    // only zeros.
    let remaining = read_file(&disk, "lost").unwrap_or_default();
    ensure!(remaining.bytes().all(|byte| byte == 0), "{remaining}");
    Ok(())
}
