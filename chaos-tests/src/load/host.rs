//! Describes the machine that a benchmark ran on.

use std::fs;

use serde::Serialize;

/// The hardware and kernel of the benchmark machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HostInfo {
    /// The CPU model name.
    pub cpu_model: String,
    /// The number of cores that this process may use.
    pub cores: usize,
    /// Total memory, in bytes.
    pub memory_bytes: u64,
    /// The kernel release.
    pub kernel: String,
    /// The machine's 1-minute load average at the time when this information was collected.
    pub load_average: String,
}

impl HostInfo {
    /// Reads the details of the current machine.
    pub fn detect() -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let field = |text: &str, name: &str| {
            let line = text.lines().find(|line| line.starts_with(name))?;
            Some(line.split_once(':')?.1.trim().to_owned())
        };
        let memory = field(&read("/proc/meminfo"), "MemTotal").unwrap_or_default();
        let kib = memory.split_whitespace().next().and_then(|kib| kib.parse::<u64>().ok());
        Self {
            cpu_model: field(&read("/proc/cpuinfo"), "model name").unwrap_or_default(),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_bytes: kib.unwrap_or_default() * 1024,
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            load_average: read("/proc/loadavg").split_whitespace().next().unwrap_or("").to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_info_has_cores_memory_and_kernel() {
        let host = HostInfo::detect();
        assert!(host.cores > 0 && host.memory_bytes > 0 && !host.kernel.is_empty());
    }
}
