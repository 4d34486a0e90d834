//! One container: its files, its process, what is asked within it.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fmt::Debug,
    fs,
    os::unix::fs::{PermissionsExt as _, chown},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};

use super::manifest::PodSecurityContext;
use crate::cluster::{READY_TIMEOUT, process::Process, run_checked};

/// Mounts what the container sees on its root folder, `SOURCE PLACE ro|rw` each up to a `--`, and becomes its first process.
const START_SCRIPT: &str = r#"
set -e
root=$1; shift
mount --bind "$root" "$root"
while [ "$1" != -- ]; do
  mount --bind "$1" "$root$2"
  [ "$3" = rw ] || mount -o remount,bind,ro "$root$2"
  shift 3
done
shift
mount --bind /dev "$root/dev"
mount -t proc proc "$root/proc"
mount -o remount,bind,ro "$root"
exec env -i "$@"
"#;
/// The program of the image.
pub(super) const BINARY_PATH: &str = "/usr/bin/heliograph";

/// What a container is started from, however often.
#[derive(Debug)]
pub(super) struct ContainerInstance {
    /// The network namespace of its pod.
    pub(super) netns: String,
    /// Its root folder, a copy of the image's.
    pub(super) root: PathBuf,
    pub(super) mounts: Vec<BindMount>,
    pub(super) environment: BTreeMap<String, String>,
    pub(super) args: Vec<String>,
    pub(super) security_context: PodSecurityContext,
    pub(super) log: PathBuf,
}

/// What lies where in a container.
#[derive(Debug)]
pub(super) struct BindMount {
    pub(super) source: PathBuf,
    /// From the container's root on.
    pub(super) target: String,
    pub(super) is_writable: bool,
}

impl ContainerInstance {
    /// Makes the places where something is mounted: its root cannot be written to later.
    pub(super) fn create_mount_points(&self) -> Result<()> {
        for BindMount { source, target, .. } in &self.mounts {
            let target = self.root.join(target.trim_start_matches('/'));
            if source.is_dir() {
                fs::create_dir_all(&target)?;
            } else {
                fs::create_dir_all(target.parent().context("a file is in a folder")?)?;
                fs::write(&target, "")?;
            }
        }
        Ok(())
    }

    /// Starts it. The process is the one around it, which ends as the container does.
    pub(super) fn start(&self) -> Result<Process> {
        let log = fs::File::options().create(true).append(true).open(&self.log)?;
        let PodSecurityContext { run_as_user: user, run_as_group: group, fs_group } =
            self.security_context;
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.netns, "unshare", "--mount", "--pid", "--fork"]);
        command.args(["--kill-child", "sh", "-c", START_SCRIPT, "container"]).arg(&self.root);
        for BindMount { source, target, is_writable } in &self.mounts {
            command.arg(source).arg(target).arg(if *is_writable { "rw" } else { "ro" });
        }
        command
            .arg("--")
            .args(self.environment.iter().map(|(name, value)| format!("{name}={value}")));
        command.arg("/usr/sbin/chroot").arg(format!("--userspec={user}:{group}"));
        command
            .arg(format!("--groups={fs_group}"))
            .arg(&self.root)
            .arg(BINARY_PATH)
            .args(&self.args);
        Process::spawn(command.stdout(log.try_clone()?).stderr(log))
    }

    /// Runs it to its end, which has to be a good one; answers what it prints.
    pub(super) async fn run_to_completion(&self) -> Result<String> {
        let mut process = self.start()?;
        process.wait_for_exit(READY_TIMEOUT).await?;
        let output = fs::read_to_string(&self.log)?;
        ensure!(process.exit_code() == Some(0), "{:?}: {output}", self.args);
        Ok(output)
    }

    /// Runs a command of the image in the running container, as `kubectl exec` does; answers what it prints.
    pub(super) async fn exec<A: AsRef<OsStr> + Debug>(
        &self,
        pid: u32,
        program: &str,
        args: &[A],
    ) -> Result<String> {
        let PodSecurityContext { run_as_user: user, run_as_group: group, .. } =
            self.security_context;
        let mut command = tokio::process::Command::new("nsenter");
        command
            .arg(format!("--target={pid}"))
            .args(["--mount", "--net", "--pid", "--root", "--wd"]);
        command.arg(format!("--setuid={user}")).arg(format!("--setgid={group}"));
        command.arg(program).args(args).envs(&self.environment);
        let output = command.output().await.context("nsenter cannot be run")?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        ensure!(output.status.success(), "{program} {args:?}: {}", text(&output.stderr));
        Ok(text(&output.stdout))
    }
}

/// Makes the image of a build, as the Dockerfile does.
pub(super) fn build_image(program: &Path, root: &Path) -> Result<()> {
    run_checked(
        Command::new(Path::new(super::manifest::WORKSPACE_DIR).join(".ci/image"))
            .arg(program)
            .arg(root),
    )
}

/// A folder that a group may write to, and owns what is made in it: as Kubernetes hands over a volume.
pub(super) fn create_volume_dir(dir: &Path, group: u32) -> Result<()> {
    fs::create_dir_all(dir)?;
    chown(dir, None, Some(group))?;
    Ok(fs::set_permissions(dir, fs::Permissions::from_mode(0o2775))?)
}

/// Writes a file of a secret or a configuration, which a group may read.
pub(super) fn write_volume_file(path: &Path, content: &[u8], mode: u32, group: u32) -> Result<()> {
    fs::write(path, content)?;
    chown(path, None, Some(group))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(mode))?)
}
