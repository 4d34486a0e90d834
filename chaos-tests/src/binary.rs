//! Finds or builds the `heliograph` binary under test.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use anyhow::{Context as _, Result, ensure};

/// The environment variable that selects a prebuilt binary to test.
const BINARY_ENV_VAR: &str = "HELIOGRAPH_BIN";
/// The manifest of the workspace that this program was built from. The file may no longer exist.
const WORKSPACE_MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml");

/// Returns the path of the `heliograph` binary to test.
///
/// Uses `HELIOGRAPH_BIN` if it is set, and otherwise the binary next to this executable. If the
/// source tree is available, the first call builds that binary with the same Cargo profile,
/// unless the profile is `dist`.
///
/// # Errors
/// Returns an error if the binary does not exist or the build fails.
pub fn heliograph_binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(BINARY_ENV_VAR) {
        let path = PathBuf::from(path);
        ensure!(
            path.is_file(),
            "{BINARY_ENV_VAR} is set to {}, which is not a file",
            path.display()
        );
        return Ok(path);
    }
    static CACHED_PATH: OnceLock<PathBuf> = OnceLock::new();
    if let Some(path) = CACHED_PATH.get() {
        return Ok(path.clone());
    }
    let path = find_or_build(&executable_directory()?, Path::new(WORKSPACE_MANIFEST))?;
    Ok(CACHED_PATH.get_or_init(|| path).clone())
}

/// Returns the directory for the data of test runs, creating it if needed.
///
/// If this program is inside a Cargo target directory, the data goes next to the program, so that
/// the data is on a real disk and not on a `tmpfs`. Otherwise, the data goes under the current
/// directory.
///
/// # Errors
/// Returns an error if the directory cannot be created.
pub fn run_directory() -> Result<PathBuf> {
    let bin_dir = executable_directory()?;
    let base = match target_directory(&bin_dir) {
        Some(_) => bin_dir,
        None => std::env::current_dir().context("cannot determine the current directory")?,
    };
    let dir = base.join("chaos-runs");
    std::fs::create_dir_all(&dir).with_context(|| {
        format!("cannot create {}: run this command from a writable directory", dir.display())
    })?;
    Ok(dir)
}

fn find_or_build(bin_dir: &Path, workspace: &Path) -> Result<PathBuf> {
    let path = bin_dir.join("heliograph");
    if let Some(target) = target_directory(bin_dir)
        && workspace.is_file()
        // Only `.ci/build-release` can repeat the profile-guided build of a release.
        && !bin_dir.ends_with("dist")
    {
        build(bin_dir, target, workspace)?;
    }
    ensure!(
        path.is_file(),
        "{} does not exist: specify the binary to test with --bin or {BINARY_ENV_VAR}",
        path.display()
    );
    Ok(path)
}

fn build(directory: &Path, target: &Path, workspace: &Path) -> Result<()> {
    // The directory is named after the Cargo profile, except for the default `dev` profile.
    let profile: &[&str] = match directory.file_name().and_then(|name| name.to_str()) {
        Some("release") => &["--release"],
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
    ensure!(status.success(), "`cargo build` failed for the heliograph binary");
    Ok(())
}

/// Returns `true` if Cargo sets this environment variable to describe the current package.
///
/// A nested `cargo build` must not inherit these variables, because some build scripts depend on
/// them. Cargo would rebuild `ring` and every crate that uses it. The developer's next build would
/// then rebuild them again.
fn is_cargo_package_var(variable: &OsStr) -> bool {
    let name = variable.to_string_lossy();
    name == "OUT_DIR"
        || ["CARGO_BIN_EXE_", "CARGO_CRATE_", "CARGO_MANIFEST_", "CARGO_PKG_", "CARGO_PRIMARY_"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

/// Returns the parent of `directory` if that parent is a Cargo target directory.
///
/// This function looks for Cargo's lock file in `directory`. Cargo's `CACHEDIR.TAG` file would be
/// unreliable, because Cargo writes the tag only in target directories that Cargo created itself.
fn target_directory(directory: &Path) -> Option<&Path> {
    directory.parent().filter(|_| directory.join(".cargo-lock").is_file())
}

/// Returns the directory of this executable. For a test executable, which Cargo keeps in a
/// subdirectory, returns the directory of its profile, such as `target/debug`.
fn executable_directory() -> Result<PathBuf> {
    let current_exe =
        std::env::current_exe().context("cannot find the path of the current executable")?;
    let own = current_exe.parent().context("the executable's path has no parent directory")?;
    let profile = own.ancestors().find(|directory| target_directory(directory).is_some());
    Ok(profile.unwrap_or(own).to_owned())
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
        assert!(target_directory(&directory).is_some(), "{}", directory.display());
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(target_directory(dir.path()), None);
        // Without a source tree, `find_or_build` cannot build the binary. So the call must fail
        // while the directory has no binary, and must return the binary once the file exists.
        let missing_manifest = dir.path().join("Cargo.toml");
        let error = find_or_build(dir.path(), &missing_manifest).unwrap_err();
        assert!(error.to_string().contains("--bin"), "{error}");
        std::fs::write(dir.path().join("heliograph"), "").unwrap();
        assert_eq!(
            find_or_build(dir.path(), &missing_manifest).unwrap(),
            dir.path().join("heliograph")
        );
    }

    #[test]
    fn release_binary_is_not_rebuilt() {
        let dir = tempfile::tempdir().unwrap();
        let (dist, manifest) = (dir.path().join("dist"), dir.path().join("Cargo.toml"));
        std::fs::create_dir(&dist).unwrap();
        // A build would fail, because the manifest is empty.
        for file in [&dist.join(".cargo-lock"), &dist.join("heliograph"), &manifest] {
            std::fs::write(file, "").unwrap();
        }
        assert_eq!(find_or_build(&dist, &manifest).unwrap(), dist.join("heliograph"));
    }
}
