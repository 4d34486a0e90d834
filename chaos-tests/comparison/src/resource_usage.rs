//! Reads CPU and memory usage from `/proc` and measures fsync latency.

use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result};
use heliograph_chaos_tests::histogram::{LatencyHistogram, LatencySummary};
use rustix::fs::{FallocateFlags, fallocate};
use tokio::time::Instant;

/// Bytes written before each fsync: one page.
const WRITE_BYTES: usize = 4096;

/// CPU time and memory used by one or more processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// User and system CPU time, including that of reaped child processes.
    pub cpu: Duration,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
}

/// Returns the total resource usage of the process `root` and its descendants.
///
/// # Errors
/// Returns an error if `root` has exited.
pub fn process_tree_usage(root: u32) -> Result<ResourceUsage> {
    let mut total = process_usage(root)?;
    for pid in descendants(root) {
        // If a descendant has just exited, its CPU time is added to its parent's.
        if let Ok(usage) = process_usage(pid) {
            total.cpu += usage.cpu;
            total.resident_bytes += usage.resident_bytes;
        }
    }
    Ok(total)
}

/// Returns the resource usage of one process, without its running descendants.
///
/// # Errors
/// Returns an error if the process has exited or its `/proc` files cannot be parsed.
pub fn process_usage(pid: u32) -> Result<ResourceUsage> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).context("the process has exited")?;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    parse_usage(&stat, &status).context("cannot parse the process statistics in /proc")
}

/// Returns the pids of all descendants of `root`, parents first.
pub fn descendants(root: u32) -> Vec<u32> {
    let mut found = children(root);
    let mut next = 0;
    while let Some(pid) = found.get(next) {
        found.extend(children(*pid));
        next += 1;
    }
    found
}

/// Returns the children of a process. Linux lists children per thread, so all threads are read.
fn children(pid: u32) -> Vec<u32> {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return Vec::new() };
    let lists = threads.flatten().map(|thread| fs::read_to_string(thread.path().join("children")));
    let texts: Vec<String> = lists.flatten().collect();
    texts.iter().flat_map(|text| text.split_whitespace()).flat_map(str::parse).collect()
}

fn parse_usage(stat: &str, status: &str) -> Option<ResourceUsage> {
    // The process name may contain any character, so count fields from its closing parenthesis.
    // Field 3 comes next, and utime, stime, cutime and cstime are fields 14 to 17 (see proc(5)).
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks: Vec<u64> = fields.get(11..15)?.iter().flat_map(|text| text.parse()).collect();
    if ticks.len() != 4 {
        return None;
    }
    let millis = ticks.iter().sum::<u64>() * 1000 / rustix::param::clock_ticks_per_second();
    // A zombie process has no `VmRSS` line.
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Some(ResourceUsage {
        cpu: Duration::from_millis(millis),
        resident_bytes: kib.unwrap_or_default() * 1024,
    })
}

/// Returns the busy CPU time of the whole machine since boot.
///
/// # Errors
/// Returns an error if `/proc/stat` cannot be read or parsed.
pub fn host_cpu_time() -> Result<Duration> {
    let text = fs::read_to_string("/proc/stat")?;
    parse_host_cpu_time(&text).context("cannot parse /proc/stat")
}

fn parse_host_cpu_time(text: &str) -> Option<Duration> {
    // The fields are user, nice, system, idle, iowait, irq, softirq and steal. Guest time is
    // included in the first two (see proc(5)).
    let line = text.lines().next()?.strip_prefix("cpu ")?;
    let ticks: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
    let idle: u64 = ticks.get(3..5)?.iter().sum();
    let busy = ticks.get(..8)?.iter().sum::<u64>() - idle;
    Some(Duration::from_millis(busy * 1000 / rustix::param::clock_ticks_per_second()))
}

/// Measures the latency of `writes` page writes, each followed by `fdatasync`, to a preallocated
/// file in `directory`.
///
/// # Errors
/// Returns an error if the file cannot be created, written or synced.
pub fn measure_fsync(directory: &Path, writes: u32) -> Result<LatencySummary> {
    let mut file: File = tempfile::tempfile_in(directory)?;
    fallocate(&file, FallocateFlags::empty(), 0, u64::from(writes) * WRITE_BYTES as u64)?;
    file.sync_all()?;
    let histogram = LatencyHistogram::default();
    for _ in 0..writes {
        let start = Instant::now();
        file.write_all(&[0x5a; WRITE_BYTES])?;
        file.sync_data()?;
        histogram.record(start.elapsed().max(Duration::from_micros(1)));
    }
    Ok(histogram.summary())
}

/// Returns the number of CPU cores and the CPU model of this machine.
pub fn describe_machine() -> String {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    format!("{cores} cores of {}", model.map_or("an unknown CPU", |(_, model)| model.trim()))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead as _, BufReader},
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn parses_process_usage() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 1 2 3 4 100 50 30 20 20 0 1 0 1 1 1";
        let status = "Name:\tx\nVmRSS:\t  2048 kB\nThreads:\t7\n";
        let usage = parse_usage(stat, status).unwrap();
        assert_eq!(usage.cpu.as_millis() as u64, 200_000 / rustix::param::clock_ticks_per_second());
        assert_eq!(usage.resident_bytes, 2 << 20);
        assert_eq!(parse_usage(stat, "Name:\tzombie\n").unwrap().resident_bytes, 0);
        assert_eq!(parse_usage("nonsense", status), None);
        assert_eq!(parse_usage("7 (a) S 1 2", status), None);
    }

    #[test]
    fn host_cpu_time_excludes_idle_and_iowait() {
        let text = "cpu  10 20 30 1000 500 1 2 37 5 5\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        let ticks = 10 + 20 + 30 + 1 + 2 + 37;
        let expected = ticks * 1000 / rustix::param::clock_ticks_per_second();
        assert_eq!(parse_host_cpu_time(text), Some(Duration::from_millis(expected)));
        assert_eq!(parse_host_cpu_time("cpu  1 2 3\n"), None);
        assert!(host_cpu_time().unwrap() > Duration::ZERO);
    }

    #[test]
    fn tree_usage_includes_descendants() {
        let mut root = Command::new("sh")
            .args(["-c", "sh -c 'sleep 1000 & echo $!; wait' & wait"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(root.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let sleeper: u32 = line.trim().parse().unwrap();
        let found = descendants(root.id());
        assert_eq!(found.last(), Some(&sleeper), "{found:?}");
        let root_only = process_usage(root.id()).unwrap().resident_bytes;
        assert!(process_tree_usage(root.id()).unwrap().resident_bytes > root_only);
        crate::process::kill_tree(root.id()).unwrap();
        root.wait().unwrap();
        assert!(process_tree_usage(root.id()).is_err());
    }

    #[test]
    fn measures_fsync_latency() {
        let directory = tempfile::tempdir().unwrap();
        assert!(measure_fsync(directory.path(), 3).unwrap().p99_ms > 0.0);
    }
}
