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
const SYNCS: usize = 20;
/// Above that people notice it.
const SYNC_MAX: Duration = Duration::from_millis(20);
/// A node asks for 4 MiB; with less than half of it bursts of peers are lost.
const UDP_BYTES_MIN: u64 = 2 << 20;
/// So often the least free space has to be there: what comes in until somebody looks.
const FREE_TIMES: u64 = 3;

pub(super) fn look(config: &Config) -> Vec<Finding> {
    let findings = [Some(clock()), Some(disk(config)), Some(descriptors(config)), udp()];
    findings.into_iter().flatten().collect()
}

/// Whether something sets it.
fn clock() -> Finding {
    let mut ask = Command::new("timedatectl");
    let told = ask.args(["show", "--property=NTPSynchronized", "--value"]).output();
    match String::from_utf8_lossy(&told.map(|told| told.stdout).unwrap_or_default()).trim() {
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

fn disk(config: &Config) -> Finding {
    const WHAT: &str = "disk";
    let dir = &config.node.data_dir;
    let shown = dir.display();
    let tried = rustix::fs::statvfs(dir)
        .map_err(io::Error::from)
        .and_then(|system| Ok((system.f_bavail * system.f_frsize, sync_time(dir)?)));
    let (free, sync) = match tried {
        Ok(tried) => tried,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Finding::ok(WHAT, format!("{shown} is made when the node starts first"));
        }
        Err(error) => {
            let advice = "ask as the user that runs the node, e.g. with `sudo -u heliograph`; if it fails there, too, look after the disk";
            return Finding::wrong(WHAT, format!("cannot write to {shown}: {error}"), advice);
        }
    };
    let least = config.storage.disk_free_min.bytes();
    let says = format!("{} free in {shown}, a write takes {sync:.1?}", HumanBytes(free));
    match () {
        () if free < least => {
            Finding::wrong(WHAT, says, "free some space, or enlarge it: the node takes no messages")
        }
        () if free < FREE_TIMES * least => Finding::warning(WHAT, says, "enlarge it soon"),
        () if sync > SYNC_MAX => {
            let advice = "each message waits for that, on a majority of nodes: use flash, and leave it to the node alone";
            Finding::warning(WHAT, says, advice)
        }
        () => Finding::ok(WHAT, says),
    }
}

/// The median time of making a small write durable.
fn sync_time(dir: &Path) -> io::Result<Duration> {
    let path = dir.join("doctor");
    let measure = || -> io::Result<Duration> {
        let mut file = File::create(&path)?;
        let mut times = Vec::with_capacity(SYNCS);
        for _ in 0..SYNCS {
            let began = Instant::now();
            file.write_all(&[0; 4096])?;
            file.sync_data()?;
            times.push(began.elapsed());
        }
        times.sort_unstable();
        Ok(times[SYNCS / 2])
    };
    let measured = measure();
    // Where it could not be made there is none.
    let _ = fs::remove_file(&path);
    measured
}

fn descriptors(config: &Config) -> Finding {
    const WHAT: &str = "open files";
    match serve::places_for_clients(config) {
        Ok(places) if places < config.client.connections_max as u64 => Finding::warning(
            WHAT,
            format!(
                "allow {places} connections of the {} configured",
                config.client.connections_max
            ),
            "raise the hard limit where the node is started (`ulimit -Hn`, `LimitNOFILE=` of a systemd unit; the package's has it)",
        ),
        Ok(_) => Finding::ok(WHAT, "allow as many connections as are configured"),
        Err(failure) => {
            Finding::wrong(WHAT, failure.to_string(), "raise it where the node is started")
        }
    }
}

fn udp() -> Option<Finding> {
    const WHAT: &str = "UDP buffers";
    let read = |name: &str| -> Option<u64> {
        fs::read_to_string(format!("/proc/sys/net/core/{name}")).ok()?.trim().parse().ok()
    };
    let bytes = read("rmem_max")?.min(read("wmem_max")?);
    let says = format!("may have {}", HumanBytes(bytes));
    Some(match bytes {
        UDP_BYTES_MIN.. => Finding::ok(WHAT, says),
        _ => {
            let advice = "sysctl -w net.core.rmem_max=4194304 net.core.wmem_max=4194304: else what peers send in bursts is lost and sent again";
            Finding::warning(WHAT, says, advice)
        }
    })
}
