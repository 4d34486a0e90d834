//! The file descriptor limit of this process and its child processes.

use anyhow::{Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for logs, databases, listeners and connections between nodes.
const RESERVED_FDS: u64 = 1_000;

/// Raises the soft file descriptor limit to the hard limit. New child processes inherit it.
pub fn raise_to_max() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // Ignore a failure to raise the file descriptor limit. `check_capacity` later reports a limit
    // that is too low.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// Checks that the file descriptor limit allows one process to open `connections` connections.
///
/// # Errors
/// Returns an error that explains how to raise the limit if it is too low.
pub fn check_capacity(connections: u32) -> Result<()> {
    let needed = u64::from(connections) + RESERVED_FDS;
    // `None` means unlimited.
    let allowed = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    ensure!(
        needed <= allowed,
        "{connections} clients need {needed} file descriptors, but the limit is {allowed}: \
         raise it with `ulimit -n` or `LimitNOFILE=`"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_raised_to_maximum_and_excess_is_reported() {
        raise_to_max();
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!(current, maximum);
        assert!(check_capacity(1).is_ok());
        if current.is_some_and(|current| current < u64::from(u32::MAX)) {
            let error = check_capacity(u32::MAX).unwrap_err().to_string();
            assert!(error.contains("ulimit -n"), "{error}");
        }
    }
}
