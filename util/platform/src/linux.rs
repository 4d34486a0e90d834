//! The implementation for Linux.

use std::{
    fs::{self, File},
    io::{self, IoSliceMut},
    num::NonZeroU64,
    os::unix::fs::FileExt as _,
    path::Path,
    time::Duration,
};

use rustix::{
    fs::{Advice, FallocateFlags, fadvise, fallocate},
    io::{Errno, ReadWriteFlags, preadv2},
    process::{getpriority_process, setpriority_process},
};
use socket2::Socket;

/// Linux accepts any soft limit on open files up to the hard limit.
pub(crate) const MAX_OPEN_FILES: Option<u64> = None;
/// Amount added to a background thread's Linux nice value, to lower its priority. When the CPU is
/// busy, the thread gets about a third of the CPU time of a normal thread (see `sched(7)`). On an
/// idle CPU, the thread runs at full speed.
const NICENESS_INCREMENT: i32 = 5;
/// The highest nice value that Linux allows.
const MAX_NICENESS: i32 = 19;
/// Size of one write without `fallocate`. Larger writes are no faster.
const ZEROS_PER_WRITE: usize = 1 << 20;

/// Extends a new file with zeros to a length of `bytes`, and reserves the disk space for it. On a
/// file system without `fallocate`, this function writes the zeros.
///
/// # Errors
/// Returns the error of `fallocate` or of a write, for example if the disk is full.
pub fn preallocate(file: &File, bytes: u64) -> io::Result<()> {
    write_zeros_if_unsupported(fallocate(file, FallocateFlags::empty(), 0, bytes), file, bytes)
}

fn write_zeros_if_unsupported(
    allocation: Result<(), Errno>,
    file: &File,
    bytes: u64,
) -> io::Result<()> {
    if !matches!(allocation, Err(Errno::OPNOTSUPP | Errno::NOSYS)) {
        return Ok(allocation?);
    }
    let zeros = vec![0; ZEROS_PER_WRITE];
    let written = (0..bytes).step_by(ZEROS_PER_WRITE).try_for_each(|offset| {
        let remaining = usize::try_from(bytes - offset).unwrap_or(usize::MAX);
        file.write_all_at(&zeros[..remaining.min(ZEROS_PER_WRITE)], offset)
    });
    // Some file systems report a full disk only when they write the cached pages.
    written.and_then(|()| file.sync_data()).inspect_err(|_| {
        // Free the space, and keep the file from looking complete.
        let _ = file.set_len(0);
    })
}

/// Asks the kernel to start reading a range of a file into the page cache. If the request fails, a
/// later read of the range waits for the disk.
pub fn prefetch(file: &File, offset: u64, bytes: u64) {
    let _ = fadvise(file, offset, NonZeroU64::new(bytes), Advice::WillNeed);
}

/// Fills `buffer` from `offset` in a file, unless that would wait for the disk. Returns `false` if
/// part of the range is not in the page cache, if the file system cannot tell, or after an error.
#[must_use]
pub fn read_if_cached(file: &File, buffer: &mut [u8], offset: u64) -> bool {
    let bytes = buffer.len();
    preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) == Ok(bytes)
}

/// Asks the kernel to remove a range of a file from the page cache. If the request fails, a later
/// read of the range uses the cached data instead of the disk.
pub fn evict_from_cache(file: &File, offset: u64, bytes: u64) {
    let _ = fadvise(file, offset, NonZeroU64::new(bytes), Advice::DontNeed);
}

/// Lowers the current thread's priority permanently, since raising it again requires privileges.
pub fn lower_thread_priority() {
    // Ignore failures, because the thread can also run at normal priority.
    if let Ok(niceness) = getpriority_process(None) {
        let _ = setpriority_process(None, (niceness + NICENESS_INCREMENT).min(MAX_NICENESS));
    }
}

/// Limits the data that a TCP socket buffers without sending it. Also closes the connection if the
/// peer does not acknowledge sent data within `timeout`.
///
/// # Errors
/// Returns the error of `setsockopt`.
pub fn limit_unacknowledged_data(
    socket: &Socket,
    max_unsent_bytes: u32,
    timeout: Duration,
) -> io::Result<()> {
    socket.set_tcp_notsent_lowat(max_unsent_bytes)?;
    socket.set_tcp_user_timeout(Some(timeout))
}

/// Returns the lower of physical memory and the cgroup memory limit, in bytes. Returns `None` if
/// both are unknown.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let total = read(Path::new("/proc/meminfo")).and_then(|text| parse_mem_total(&text));
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    total.into_iter().chain(cgroup_memory_limit(&cgroups, read)).min()
}

fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// Returns the lowest memory limit of the cgroups (v1 or v2) listed in `cgroups` and their
/// ancestors.
///
/// `cgroups` is the content of `/proc/self/cgroup`. In a container, it may list host paths, and the
/// limit is then at the root.
fn cgroup_memory_limit(cgroups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let root = Path::new("/sys/fs/cgroup");
    let limits = cgroups.lines().flat_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next().unwrap_or(""), fields.next().unwrap_or(""));
        let (root, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return Vec::new(),
        };
        let cgroups = Path::new(path.trim_start_matches('/')).ancestors();
        cgroups.filter_map(|group| read(&root.join(group).join(file))).collect()
    });
    // A cgroup without a memory limit has the value "max". That value does not parse as a number,
    // so it is skipped.
    limits.filter_map(|text| text.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::MetadataExt as _, thread};

    use super::*;

    #[test]
    fn space_is_reserved_without_fallocate() {
        let bytes = ZEROS_PER_WRITE + 5;
        for errno in [Errno::OPNOTSUPP, Errno::NOSYS] {
            let file = tempfile::NamedTempFile::new().unwrap();
            write_zeros_if_unsupported(Err(errno), file.as_file(), bytes as u64).unwrap();
            assert_eq!(fs::read(file.path()).unwrap(), vec![0; bytes]);
            assert!(file.as_file().metadata().unwrap().blocks() * 512 >= bytes as u64);
        }
    }

    #[test]
    fn full_disk_is_an_error_with_and_without_fallocate() {
        let full = File::options().write(true).open("/dev/full").unwrap();
        for (errno, file) in [(Errno::NOSPC, tempfile::tempfile().unwrap()), (Errno::NOSYS, full)] {
            let error = write_zeros_if_unsupported(Err(errno), &file, 1).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        }
    }

    #[test]
    fn lowering_a_threads_priority_does_not_affect_other_threads() {
        let niceness = || getpriority_process(None).unwrap();
        let before = niceness();
        let worker = thread::spawn(move || {
            lower_thread_priority();
            niceness()
        });
        assert_eq!(worker.join().unwrap(), (before + NICENESS_INCREMENT).min(MAX_NICENESS));
        assert_eq!(niceness(), before);
    }

    #[test]
    fn lowest_cgroup_memory_limit_applies() {
        let read = |path: &Path| {
            let text = match path.to_str()? {
                "/sys/fs/cgroup/memory.max" | "/sys/fs/cgroup/a/b/memory.max" => "max\n",
                "/sys/fs/cgroup/a/memory.max" => "4096\n",
                "/sys/fs/cgroup/memory/docker/memory.limit_in_bytes" => "9223372036854771712\n",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "8192\n",
                _ => return None,
            };
            Some(text.to_owned())
        };
        assert_eq!(cgroup_memory_limit("0::/a/b\n", read), Some(4096));
        assert_eq!(cgroup_memory_limit("0::/\n", read), None);
        assert_eq!(cgroup_memory_limit("7:cpu,cpuacct:/\n5:memory:/docker/x\n", read), Some(8192));
        assert_eq!(cgroup_memory_limit("", read), None);
        assert_eq!(parse_mem_total("MemFree: 7 kB\nMemTotal:  2048 kB\n"), Some(2 << 20));
        assert!(memory_limit().is_some_and(|bytes| bytes > 1 << 20));
    }
}
