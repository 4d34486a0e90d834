//! The library that makes disks fail (`preload/powercut.c`), and what it needs for one node.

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

use crate::cluster::run_directory;

/// Between two looks at whether a fault was met.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The source, as it was when this program was built: it works wherever the program is brought.
const SOURCE_FILES: [(&str, &str); 4] = [
    ("powercut.c", include_str!("../../preload/powercut.c")),
    ("files.h", include_str!("../../preload/files.h")),
    ("rules.h", include_str!("../../preload/rules.h")),
    ("shadow.h", include_str!("../../preload/shadow.h")),
];
/// Names another compiler than `cc`.
const COMPILER_ENV_VAR: &str = "CC";
const DEFAULT_COMPILER: &str = "cc";

/// The built library; it is built on the first call.
///
/// # Errors
/// When there is no C compiler, or it refuses the source.
pub fn preload_library() -> Result<PathBuf> {
    static CACHED_PATH: Mutex<Option<PathBuf>> = Mutex::new(None);
    // Held while it is built: the tests of one process begin at the same moment.
    let mut cached = CACHED_PATH.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(path) = &*cached {
        return Ok(path.clone());
    }
    let compiler = std::env::var_os(COMPILER_ENV_VAR).unwrap_or_else(|| DEFAULT_COMPILER.into());
    let path = compile(&run_directory()?, &compiler)?;
    Ok(cached.insert(path).clone())
}

/// Builds the library into a directory.
fn compile(directory: &Path, compiler: &OsStr) -> Result<PathBuf> {
    let build_dir = tempfile::tempdir_in(directory)?;
    for (name, text) in SOURCE_FILES {
        fs::write(build_dir.path().join(name), text)?;
    }
    let (source, artifact) =
        (build_dir.path().join("powercut.c"), build_dir.path().join("powercut.so"));
    let mut command = Command::new(compiler);
    command.args(["-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o"]).arg(&artifact);
    command.arg(&source).args(["-ldl", "-lpthread"]);
    let name = compiler.to_string_lossy();
    let output = command.output().with_context(|| {
        format!("disks cannot be made to fail: there is no C compiler {name} (Debian package gcc)")
    })?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name} does not compile the library for disks: {stderr}");
    // Whole under its name: another test process may use it.
    let path = directory.join("powercut.so");
    fs::rename(&artifact, &path)?;
    Ok(path)
}

/// A directory whose disk can be made to fail under one process.
#[derive(Clone, Debug)]
pub struct FaultyDisk {
    /// The directory under test.
    pub data_dir: PathBuf,
    /// What a power cut would leave.
    pub shadow_dir: PathBuf,
    control_file: PathBuf,
}

impl FaultyDisk {
    /// For `data`; what is noted lies in `beside`, which must be another directory.
    ///
    /// # Errors
    /// When a directory cannot be made.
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

    /// What the process must find in its environment, beside [`preload_library`] as what is loaded first.
    pub fn environment(&self, seed: u64) -> Vec<(&'static str, OsString)> {
        vec![
            ("POWERCUT_DIR", self.data_dir.clone().into()),
            ("POWERCUT_SHADOW", self.shadow_dir.clone().into()),
            ("POWERCUT_CONTROL", self.control_file.clone().into()),
            ("POWERCUT_SEED", seed.to_string().into()),
        ]
    }

    /// From now on the disk fails by these rules, which `preload/powercut.c` tells; none for a sound
    /// disk.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn set_rules(&self, rules: &str) -> Result<()> {
        let temp_file = self.control_file.with_extension("next");
        fs::write(&temp_file, format!("{rules}\n"))?;
        drop(fs::remove_file(self.triggered_path()));
        fs::rename(&temp_file, &self.control_file)?;
        Ok(())
    }

    /// Whether a rule has hit a call.
    pub fn is_triggered(&self) -> bool {
        fs::metadata(self.triggered_path()).is_ok_and(|metadata| metadata.len() > 0)
    }

    /// Waits until a rule has hit a call.
    ///
    /// # Errors
    /// When that does not happen before the deadline.
    pub async fn wait_triggered(&self, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        while !self.is_triggered() {
            ensure!(Instant::now() < deadline, "no fault was met within {timeout:?}");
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
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing else is left");
        let error = compile(dir.path(), OsStr::new("no-such-compiler")).unwrap_err();
        assert!(format!("{error:#}").contains("no C compiler no-such-compiler"), "{error:#}");
    }
}
