//! The clock, the disk, and what the system allows.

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

/// How often a small write is made durable: each message waits for one.
const FSYNC_SAMPLES: usize = 20;
/// Above that people notice it.
const MAX_FSYNC_LATENCY: Duration = Duration::from_millis(20);
/// A node asks for 4 MiB; with less than half of it bursts of peers are lost.
const MIN_UDP_BUFFER_BYTES: u64 = 2 << 20;
/// So often the least free space has to be there: what comes in until somebody looks.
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

/// Whether something sets it.
fn check_clock() -> Finding {
    let mut command = Command::new("timedatectl");
    let output = command.args(["show", "--property=NTPSynchronized", "--value"]).output();
    match String::from_utf8_lossy(&output.map(|output| output.stdout).unwrap_or_default()).trim() {
        "yes" => Finding::ok("clock", "is set by a time server"),
        "no" => Finding::warning(
            "clock",
            "is set by nobody",
            "install chrony or systemd-timesyncd: clients whose clocks differ by minutes are refused",
        ),
        _ => {
            Finding::ok("clock", "was not looked at: there is no `timedatectl` to ask who sets it")
        }
    }
}

fn check_disk(config: &Config) -> Finding {
    const CHECK: &str = "disk";
    let dir = &config.node.data_dir;
    let path = dir.display();
    let measurement = rustix::fs::statvfs(dir)
        .map_err(io::Error::from)
        .and_then(|stats| Ok((stats.f_bavail * stats.f_frsize, measure_fsync_latency(dir)?)));
    let (free, fsync_latency) = match measurement {
        Ok(measurement) => measurement,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Finding::ok(CHECK, format!("{path} is made when the node starts first"));
        }
        Err(error) => {
            let advice = "ask as the user that runs the node, e.g. with `sudo -u heliograph`; if it fails there, too, look after the disk";
            return Finding::error(CHECK, format!("cannot write to {path}: {error}"), advice);
        }
    };
    let min_free = config.storage.disk_free_min.bytes();
    let message = format!("{} free in {path}, a write takes {fsync_latency:.1?}", HumanBytes(free));
    match () {
        () if free < min_free => Finding::error(
            CHECK,
            message,
            "free some space, or enlarge it: the node takes no messages",
        ),
        () if free < FREE_SPACE_WARNING_FACTOR * min_free => {
            Finding::warning(CHECK, message, "enlarge it soon")
        }
        () if fsync_latency > MAX_FSYNC_LATENCY => {
            let advice = "each message waits for that, on a majority of nodes: use flash, and leave it to the node alone";
            Finding::warning(CHECK, message, advice)
        }
        () => Finding::ok(CHECK, message),
    }
}

/// The median time of making a small write durable.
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
    // Where it could not be made there is none.
    let _ = fs::remove_file(&path);
    result
}

fn check_open_files(config: &Config) -> Finding {
    const CHECK: &str = "open files";
    match serve::max_client_connections(config) {
        Ok(capacity) if capacity < config.client.connections_max as u64 => Finding::warning(
            CHECK,
            format!(
                "allow {capacity} connections of the {} configured",
                config.client.connections_max
            ),
            "raise the hard limit where the node is started (`ulimit -Hn`, `LimitNOFILE=` of a systemd unit; the package's has it)",
        ),
        Ok(_) => Finding::ok(CHECK, "allow as many connections as are configured"),
        Err(failure) => {
            Finding::error(CHECK, failure.to_string(), "raise it where the node is started")
        }
    }
}

fn check_udp_buffers() -> Option<Finding> {
    const CHECK: &str = "UDP buffers";
    let read = |name: &str| -> Option<u64> {
        fs::read_to_string(format!("/proc/sys/net/core/{name}")).ok()?.trim().parse().ok()
    };
    let bytes = read("rmem_max")?.min(read("wmem_max")?);
    let message = format!("may have {}", HumanBytes(bytes));
    Some(match bytes {
        MIN_UDP_BUFFER_BYTES.. => Finding::ok(CHECK, message),
        _ => {
            let advice = "sysctl -w net.core.rmem_max=4194304 net.core.wmem_max=4194304: else what peers send in bursts is lost and sent again";
            Finding::warning(CHECK, message, advice)
        }
    })
}
