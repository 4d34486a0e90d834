//! Builds and configures `preload/powercut.c`, the preloaded library that injects disk faults.

use std::{
    ffi::{OsStr, OsString},
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};

use crate::binary::run_directory;

/// The interval between checks of whether a fault rule has been triggered.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The C source files of the library that injects disk faults. They are embedded so that this
/// program also works outside the source tree.
const SOURCE_FILES: [(&str, &str); 4] = [
    ("powercut.c", include_str!("../../preload/powercut.c")),
    ("files.h", include_str!("../../preload/files.h")),
    ("rules.h", include_str!("../../preload/rules.h")),
    ("shadow.h", include_str!("../../preload/shadow.h")),
];
/// The environment variable that overrides the default C compiler, `cc`.
const COMPILER_ENV_VAR: &str = "CC";
const DEFAULT_COMPILER: &str = "cc";

/// Returns the path of the disk fault library, compiling it on the first call.
///
/// # Errors
/// Returns an error if there is no C compiler or compilation fails.
pub fn preload_library() -> Result<PathBuf> {
    static CACHED_PATH: Mutex<Option<PathBuf>> = Mutex::new(None);
    // Hold the lock while compiling, because tests in the same process start concurrently.
    let mut cached = CACHED_PATH.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(path) = &*cached {
        return Ok(path.clone());
    }
    let compiler = std::env::var_os(COMPILER_ENV_VAR).unwrap_or_else(|| DEFAULT_COMPILER.into());
    let path = compile(&run_directory()?, &compiler)?;
    Ok(cached.insert(path).clone())
}

/// Compiles the disk fault library into `directory` and returns its path.
fn compile(directory: &Path, compiler: &OsStr) -> Result<PathBuf> {
    let build_dir = tempfile::tempdir_in(directory)?;
    for (name, text) in SOURCE_FILES {
        fs::write(build_dir.path().join(name), text)?;
    }
    let (source, artifact) =
        (build_dir.path().join("powercut.c"), build_dir.path().join("powercut.so"));
    let mut command = Command::new(compiler);
    command.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&artifact);
    command.arg(&source).args(["-ldl", "-lpthread"]);
    let name = compiler.to_string_lossy();
    let output = command.output().with_context(|| {
        format!(
            "cannot inject disk faults: no C compiler {name} was found (install the Debian \
             package gcc)"
        )
    })?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name} failed to compile the disk fault library: {stderr}");
    // Rename the library into place atomically, because another test process may be loading it.
    let path = directory.join("powercut.so");
    fs::rename(&artifact, &path)?;
    Ok(path)
}

/// A data directory in which disk faults can be injected for one process.
#[derive(Clone, Debug)]
pub struct FaultyDisk {
    /// The node's data directory, in which disk faults are injected.
    pub data_dir: PathBuf,
    /// The directory in which the library tracks what would survive a power cut.
    pub shadow_dir: PathBuf,
    control_file: PathBuf,
}

impl FaultyDisk {
    /// Creates a faulty disk for `data_dir`. Its control and shadow files go in `node_dir`, which
    /// must be a different directory.
    ///
    /// # Errors
    /// Returns an error if a directory cannot be created.
    pub fn new(data_dir: &Path, node_dir: &Path) -> Result<Self> {
        let shadow_dir = node_dir.join("shadow");
        fs::create_dir_all(data_dir)?;
        fs::create_dir_all(&shadow_dir)?;
        Ok(Self {
            data_dir: data_dir.to_owned(),
            shadow_dir,
            control_file: node_dir.join("faults"),
        })
    }

    /// Returns the environment variables that the process needs, in addition to preloading
    /// [`preload_library`].
    pub fn environment(&self, seed: u64) -> Vec<(&'static str, OsString)> {
        vec![
            ("POWERCUT_DIR", self.data_dir.clone().into()),
            ("POWERCUT_SHADOW", self.shadow_dir.clone().into()),
            ("POWERCUT_CONTROL", self.control_file.clone().into()),
            ("POWERCUT_SEED", seed.to_string().into()),
        ]
    }

    /// Replaces the disk's fault rules. An empty string clears all faults. `preload/powercut.c`
    /// documents the syntax.
    ///
    /// # Errors
    /// Returns an error if the control file cannot be written.
    pub fn set_rules(&self, rules: &str) -> Result<()> {
        let temp_file = self.control_file.with_extension("next");
        fs::write(&temp_file, format!("{rules}\n"))?;
        drop(fs::remove_file(self.triggered_path()));
        fs::rename(&temp_file, &self.control_file)?;
        Ok(())
    }

    /// Returns `true` if a fault rule has affected a system call.
    pub fn is_triggered(&self) -> bool {
        fs::metadata(self.triggered_path()).is_ok_and(|metadata| metadata.len() > 0)
    }

    /// Waits until an injected disk fault has affected at least one system call of the node.
    ///
    /// # Errors
    /// Returns an error if that does not happen within `timeout`.
    pub async fn wait_triggered(&self, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        while !self.is_triggered() {
            ensure!(Instant::now() < deadline, "no disk fault was triggered within {timeout:?}");
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn triggered_path(&self) -> PathBuf {
        self.control_file.with_extension("met")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_builds_standalone_and_missing_compiler_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = compile(dir.path(), OsStr::new(DEFAULT_COMPILER)).unwrap();
        assert!(fs::metadata(path).unwrap().len() > 0);
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1,
            "only the library should remain in the directory"
        );
        let error = compile(dir.path(), OsStr::new("no-such-compiler")).unwrap_err();
        assert!(format!("{error:#}").contains("no C compiler no-such-compiler"), "{error:#}");
    }
}
