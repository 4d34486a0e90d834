//! Where the binary under test is.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use anyhow::{Context as _, Result, ensure};

/// Names the binary to test, in place of one that is built.
const BINARY_ENV_VAR: &str = "HELIOGRAPH_BIN";
/// The workspace this program was built from, if it is still there.
const WORKSPACE_MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml");

/// The `heliograph` binary: `HELIOGRAPH_BIN`, or the one beside this executable, which is built
/// (in the same profile) on the first call where the source tree is still there.
///
/// # Errors
/// When there is none and it cannot be built.
pub fn heliograph_binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(BINARY_ENV_VAR) {
        let path = PathBuf::from(path);
        ensure!(path.is_file(), "{BINARY_ENV_VAR} is {}, which is no file", path.display());
        return Ok(path);
    }
    static CACHED_PATH: OnceLock<PathBuf> = OnceLock::new();
    if let Some(path) = CACHED_PATH.get() {
        return Ok(path.clone());
    }
    let path = find_or_build(&executable_directory()?, Path::new(WORKSPACE_MANIFEST))?;
    Ok(CACHED_PATH.get_or_init(|| path).clone())
}

/// Where runs keep their data: beside the executables of a build, so on a real disk and not in a
/// `tmpfs`; for a program that was brought elsewhere, below the current directory.
///
/// # Errors
/// When it cannot be made.
pub fn run_directory() -> Result<PathBuf> {
    let bin_dir = executable_directory()?;
    let base = match target_directory(&bin_dir) {
        Some(_) => bin_dir,
        None => std::env::current_dir().context("there is no current directory")?,
    };
    let dir = base.join("chaos-runs");
    std::fs::create_dir_all(&dir).with_context(|| {
        format!("cannot make {}: change to a directory that you may write to", dir.display())
    })?;
    Ok(dir)
}

fn find_or_build(bin_dir: &Path, workspace: &Path) -> Result<PathBuf> {
    let path = bin_dir.join("heliograph");
    if let Some(target) = target_directory(bin_dir)
        && workspace.is_file()
    {
        build(bin_dir, target, workspace)?;
    }
    ensure!(
        path.is_file(),
        "there is no {}: name the build under test with --bin or {BINARY_ENV_VAR}",
        path.display()
    );
    Ok(path)
}

fn build(directory: &Path, target: &Path, workspace: &Path) -> Result<()> {
    // Each profile has a directory of its name, but for that of `cargo run`.
    let profile: &[&str] = match directory.file_name().and_then(|name| name.to_str()) {
        Some("release") => &["--release"],
        Some("dist") => &["--profile", "dist", "--features", "jemalloc"],
        _ => &[],
    };
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_cargo_package_var(name)) {
        command.env_remove(name);
    }
    let status = command
        .args(["build", "--quiet", "--package", "heliograph-node"])
        .args(profile)
        .arg("--manifest-path")
        .arg(workspace)
        .arg("--target-dir")
        .arg(target)
        .status()
        .context("cannot run cargo")?;
    ensure!(status.success(), "cargo could not build the heliograph binary");
    Ok(())
}

/// Whether cargo tells a program by this variable which crate it is of. Build scripts look at some: with them `ring` would
/// pass for changed, and be built anew with all that stands on it, here and again by the next command of whoever has
/// run a test.
fn is_cargo_package_var(variable: &OsStr) -> bool {
    let name = variable.to_string_lossy();
    name == "OUT_DIR"
        || ["CARGO_BIN_EXE_", "CARGO_CRATE_", "CARGO_MANIFEST_", "CARGO_PKG_", "CARGO_PRIMARY_"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

/// The target directory whose executables lie in `directory`, which cargo locks while it builds. (It marks the
/// target directory only where it made it.)
fn target_directory(directory: &Path) -> Option<&Path> {
    directory.parent().filter(|_| directory.join(".cargo-lock").is_file())
}

/// Where this executable is, or above its `deps`: in a build `target/debug` or `target/dist`.
fn executable_directory() -> Result<PathBuf> {
    let current_exe = std::env::current_exe().context("cannot find this program's own file")?;
    let mut directory = current_exe.parent().context("an executable is in a directory")?;
    if directory.ends_with("deps") || directory.ends_with("examples") {
        directory = directory.parent().context("deps is in a directory")?;
    }
    Ok(directory.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_package_specific_cargo_vars_are_removed() {
        for package_var in ["CARGO_MANIFEST_DIR", "CARGO_PKG_VERSION_MAJOR", "CARGO_MANIFEST_LINKS"]
        {
            assert!(is_cargo_package_var(OsStr::new(package_var)), "{package_var}");
        }
        for global_var in ["CARGO_HOME", "CARGO_INCREMENTAL", "CARGO_TARGET_DIR", "PATH"] {
            assert!(!is_cargo_package_var(OsStr::new(global_var)), "{global_var}");
        }
    }

    #[test]
    fn binary_outside_target_directory_is_used_without_building() {
        let directory = executable_directory().unwrap();
        assert!(directory.join("deps").is_dir(), "{}", directory.display());
        assert!(target_directory(&directory).is_some(), "{}", directory.display());
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(target_directory(dir.path()), None);
        // No source, no target directory: what lies beside is taken, or its lack is said.
        let missing_manifest = dir.path().join("Cargo.toml");
        let error = find_or_build(dir.path(), &missing_manifest).unwrap_err();
        assert!(error.to_string().contains("--bin"), "{error}");
        std::fs::write(dir.path().join("heliograph"), "").unwrap();
        assert_eq!(
            find_or_build(dir.path(), &missing_manifest).unwrap(),
            dir.path().join("heliograph")
        );
    }
}
