//! Injects wall clock jumps into a single process with libfaketime. The monotonic clock is
//! unaffected.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result};

/// The paths of libfaketime relative to a library directory, as installed by Linux distributions.
const LIBRARY_NAMES: [&str; 2] = ["faketime/libfaketimeMT.so.1", "faketime/libfaketime.so.1"];
/// The library directories to search, together with their architecture-specific subdirectories.
const LIBRARY_DIRS: [&str; 4] = ["/usr/lib", "/usr/lib64", "/lib", "/usr/local/lib"];

/// Returns the path of libfaketime, if it is installed.
pub fn find_libfaketime() -> Option<PathBuf> {
    let subdirs = LIBRARY_DIRS.iter().filter_map(|directory| fs::read_dir(directory).ok());
    let subdirs = subdirs.flatten().filter_map(|entry| Some(entry.ok()?.path()));
    let directories: Vec<PathBuf> = LIBRARY_DIRS.iter().map(PathBuf::from).chain(subdirs).collect();
    LIBRARY_NAMES
        .iter()
        .flat_map(|name| directories.iter().map(move |directory| directory.join(name)))
        .find(|path| path.is_file())
}

/// A controllable wall clock for one process.
#[derive(Clone, Debug)]
pub struct FaultyClock {
    /// The path of libfaketime, which the process must load through `LD_PRELOAD`.
    pub library: PathBuf,
    control_file: PathBuf,
}

impl FaultyClock {
    /// The time until a cluster uses a new offset. libfaketime reads the offset once a second, and
    /// heartbeats then carry the new time to the other nodes.
    pub(crate) const RELOAD_DELAY: Duration = Duration::from_secs(3);

    /// Creates a clock with no offset, controlled by a file in `node_dir`.
    ///
    /// # Errors
    /// Returns an error if libfaketime is not installed or the control file cannot be written.
    pub fn new(node_dir: &Path) -> Result<Self> {
        let library = find_libfaketime().context("libfaketime is not installed")?;
        fs::create_dir_all(node_dir)?;
        let clock = Self { library, control_file: node_dir.join("clock") };
        clock.set_offset(0)?;
        Ok(clock)
    }

    /// Returns the environment variables that the process needs in addition to `LD_PRELOAD`.
    pub fn environment(&self) -> Vec<(&'static str, OsString)> {
        vec![
            ("FAKETIME_TIMESTAMP_FILE", self.control_file.clone().into()),
            ("FAKETIME_CACHE_DURATION", "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
            ("DONT_FAKE_MONOTONIC", "1".into()),
            // With this workaround, libfaketime ends waits on the monotonic clock at once, and
            // jemalloc's background thread uses a whole CPU.
            ("FAKETIME_FORCE_MONOTONIC_FIX", "0".into()),
            // Leave file timestamps unchanged, like the monotonic clock.
            ("FAKETIME_DONT_FAKE_STAT", "1".into()),
            ("NO_FAKE_STAT", "1".into()),
        ]
    }

    /// Offsets the clock by `seconds`. The process sees the change within about 1 s.
    ///
    /// # Errors
    /// Returns an error if the control file cannot be written.
    pub fn set_offset(&self, seconds: i64) -> Result<()> {
        let temp_file = self.control_file.with_extension("next");
        fs::write(&temp_file, format!("{seconds:+}\n"))?;
        Ok(fs::rename(&temp_file, &self.control_file)?)
    }
}
