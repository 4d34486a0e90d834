//! Limits the CPU time of a process with a cgroup, so that one machine can imitate several small
//! machines.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};

/// The period of a quota in microseconds. With the kernel's default of 100 ms, a node that has used
/// its quota would pause for so long that the benchmark would measure those pauses.
const PERIOD_MICROS: u32 = 20_000;
/// The smallest quota that the kernel accepts, which is 1 ms per period.
const MIN_CORES: f64 = 0.05;

/// A cgroup with one process. Dropping it removes the cgroup, so the process must exit first.
#[derive(Debug)]
pub(super) struct CpuQuota(PathBuf);

impl CpuQuota {
    /// Moves a process to a new cgroup that may use the given number of CPU cores.
    pub(super) fn new(pid: u32, cores: f64) -> Result<Self> {
        ensure!(cores >= MIN_CORES, "a quota of {cores} cores is below the minimum of {MIN_CORES}");
        let micros = (cores * f64::from(PERIOD_MICROS)).round();
        let version_1 = Path::new("/sys/fs/cgroup/cpu");
        let (root, mut files) = match version_1.exists() {
            true => {
                let period = ("cpu.cfs_period_us", PERIOD_MICROS.to_string());
                (version_1, vec![period, ("cpu.cfs_quota_us", micros.to_string())])
            }
            false => {
                let limit = ("cpu.max", format!("{micros} {PERIOD_MICROS}"));
                (Path::new("/sys/fs/cgroup"), vec![limit])
            }
        };
        files.push(("cgroup.procs", pid.to_string()));
        let cgroup = Self(root.join(format!("heliograph-load-{pid}")));
        let write = |(name, value): &(&str, String)| fs::write(cgroup.0.join(name), value);
        fs::create_dir(&cgroup.0).and_then(|()| files.iter().try_for_each(write)).with_context(
            || format!("cannot set up {}. A CPU quota needs root", cgroup.0.display()),
        )?;
        Ok(cgroup)
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        // An empty cgroup that stays behind does no harm.
        let _ = fs::remove_dir(&self.0);
    }
}
