//! Checks the clock, the disk and operating system limits.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
    process::Command,
    time::Duration,
};

use indicatif::HumanBytes;
use tokio::time::Instant;

use super::Finding;
use crate::{config::Config, serve};

/// Number of fsync calls to time. Fsync latency matters because every message waits for one.
const FSYNC_SAMPLES: usize = 20;
/// The fsync latency above which `doctor` warns about a slow disk, because users would notice the
/// delay.
const MAX_FSYNC_LATENCY: Duration = Duration::from_millis(20);
/// Minimum UDP buffer size. A node requests 4 MiB, and drops bursts of peer traffic with less than
/// half of that.
const MIN_UDP_BUFFER_BYTES: u64 = 2 << 20;
/// `doctor` warns if the free disk space is less than the configured minimum multiplied by this
/// factor. The early warning gives the operator time to react.
const FREE_SPACE_WARNING_FACTOR: u64 = 3;

pub(super) fn run_checks(config: &Config) -> Vec<Finding> {
    let findings = [
        Some(check_clock()),
        Some(check_disk(config)),
        Some(check_open_files(config)),
        check_udp_buffers(),
    ];
    findings.into_iter().flatten().collect()
}

/// Checks whether the system clock is synchronized by NTP.
fn check_clock() -> Finding {
    let mut command = Command::new("timedatectl");
    let output = command.args(["show", "--property=NTPSynchronized", "--value"]).output();
    match String::from_utf8_lossy(&output.map(|output| output.stdout).unwrap_or_default()).trim() {
        "yes" => Finding::ok("clock", "synchronized by NTP"),
        "no" => Finding::warning(
            "clock",
            "not synchronized",
            "install chrony or systemd-timesyncd: a clock that is wrong by minutes causes \
             client requests to be rejected",
        ),
        _ => Finding::ok("clock", "not checked: `timedatectl` is unavailable"),
    }
}

fn check_disk(config: &Config) -> Finding {
    const CHECK: &str = "disk";
    let dir = &config.node.data_dir;
    let path = dir.display();
    let measurement =
        serve::measure_disk(dir).and_then(|disk| Ok((disk, measure_fsync_latency(dir)?)));
    let (disk, fsync_latency) = match measurement {
        Ok(measurement) => measurement,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Finding::ok(
                CHECK,
                format!("{path} will be created when the node first starts"),
            );
        }
        Err(error) => {
            let advice = "run this command as the node's user, for example with `sudo -u heliograph`; if \
                 it still fails, check the disk";
            return Finding::error(CHECK, format!("cannot write to {path}: {error}"), advice);
        }
    };
    let min_free = serve::DiskLimits::new(&config.storage, dir).min_free_bytes;
    let free = disk.free_bytes;
    let message = format!("{} free in {path}, fsync takes {fsync_latency:.1?}", HumanBytes(free));
    match () {
        () if free < min_free => Finding::error(
            CHECK,
            message,
            "free up space or enlarge the disk: until then, the node rejects new messages",
        ),
        () if free < FREE_SPACE_WARNING_FACTOR * min_free => {
            Finding::warning(CHECK, message, "free space is low: enlarge the disk soon")
        }
        () if !serve::has_room(disk, 0, disk.total_inodes / 5) => Finding::warning(
            CHECK,
            message,
            "over 80% of the inodes are in use: enlarge the disk soon",
        ),
        () if disk.total_bytes < serve::MIN_DISK_BYTES => Finding::warning(
            CHECK,
            message,
            "the smallest supported disk has 256 MiB: enlarge the disk",
        ),
        () if fsync_latency > MAX_FSYNC_LATENCY => {
            let advice =
                "every message waits for an fsync on a majority of replicas: use a dedicated SSD";
            Finding::warning(CHECK, message, advice)
        }
        () => Finding::ok(CHECK, message),
    }
}

/// Measures the median time to write and fsync 4 KiB.
fn measure_fsync_latency(dir: &Path) -> io::Result<Duration> {
    let path = dir.join("doctor");
    let measure = || -> io::Result<Duration> {
        let mut file = File::create(&path)?;
        let mut samples = Vec::with_capacity(FSYNC_SAMPLES);
        for _ in 0..FSYNC_SAMPLES {
            let started = Instant::now();
            file.write_all(&[0; 4096])?;
            file.sync_data()?;
            samples.push(started.elapsed());
        }
        samples.sort_unstable();
        Ok(samples[FSYNC_SAMPLES / 2])
    };
    let result = measure();
    // Remove the test file. Ignore errors, because creating the file may have failed.
    let _ = fs::remove_file(&path);
    result
}

fn check_open_files(config: &Config) -> Finding {
    const CHECK: &str = "open files";
    match serve::max_client_connections(config) {
        Ok(capacity) if capacity < config.client.max_connections as u64 => Finding::warning(
            CHECK,
            format!(
                "the limit allows only {capacity} of the {} configured connections",
                config.client.max_connections
            ),
            "raise the hard limit for the node process (`ulimit -Hn`, or `LimitNOFILE=` in a \
             systemd unit; the packaged unit already sets it)",
        ),
        Ok(_) => Finding::ok(CHECK, "the limit allows all configured connections"),
        Err(failure) => Finding::error(
            CHECK,
            failure.to_string(),
            "raise the open file limit for the node process",
        ),
    }
}

fn check_udp_buffers() -> Option<Finding> {
    const CHECK: &str = "UDP buffers";
    let read = |name: &str| -> Option<u64> {
        fs::read_to_string(format!("/proc/sys/net/core/{name}")).ok()?.trim().parse().ok()
    };
    let bytes = read("rmem_max")?.min(read("wmem_max")?);
    let message = format!("limited to {}", HumanBytes(bytes));
    Some(match bytes {
        MIN_UDP_BUFFER_BYTES.. => Finding::ok(CHECK, message),
        _ => {
            let advice = "run `sysctl -w net.core.rmem_max=4194304 net.core.wmem_max=4194304`; with \
                 smaller buffers, bursts of peer traffic are dropped and retransmitted";
            Finding::warning(CHECK, message, advice)
        }
    })
}
