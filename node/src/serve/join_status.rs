//! Saves the reason why a running node cannot join the cluster, so that `doctor` can show it.

use std::{convert::Infallible, fs, io, path::Path, time::Duration};

use heliograph_cluster::Node;

/// The file in the data directory that holds the reason. It exists only while there is one.
const STATUS_FILE: &str = "join-status";
/// Interval at which the reason is checked. The node asks the cluster about as often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the file in `data_dir` up to date.
pub(super) async fn watch(node: &Node, data_dir: &Path) -> Infallible {
    let mut saved = None;
    loop {
        let reason = node.join_blocked_reason();
        if saved.replace(reason) != Some(reason) {
            let path = data_dir.join(STATUS_FILE);
            let result = tokio::task::spawn_blocking(move || match reason {
                Some(reason) => fs::write(path, reason),
                None => fs::remove_file(path),
            });
            if let Ok(Err(error)) = result.await
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%error, "failed to save the join status for `doctor`");
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the reason why the node that last used `data_dir` could not join, if there was one.
pub(crate) fn join_blocked_reason(data_dir: &Path) -> Option<String> {
    fs::read_to_string(data_dir.join(STATUS_FILE)).ok()
}
