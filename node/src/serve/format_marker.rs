//! Records the current format in the data directory, once the cluster has finished its upgrade.
//!
//! Until then, the directory keeps the marker of the previous release, so that the operator can go
//! back. A node that stops before it has written the marker writes it in its next run.

use std::{convert::Infallible, future, sync::Arc, time::Duration};

use heliograph_cluster::Node;
use heliograph_migrations::Format;

use crate::data_dir::DataDir;

/// Interval at which the cluster's features are read from memory. The marker only gives an earlier
/// release a clearer error, because that release also refuses those features.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed write. The usual cause is a full disk, which lasts for a while.
const RETRY_DELAY: Duration = Duration::from_mins(1);

/// Waits until the cluster writes the current format, and then records that format in `data_dir`.
pub(super) async fn watch(node: &Node, data_dir: &Arc<DataDir>) -> Infallible {
    while node.topology().map(|it| Format::of_cluster(it.features)) != Some(Format::CURRENT) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    loop {
        let dir = Arc::clone(data_dir);
        let result = tokio::task::spawn_blocking(move || dir.record_format(Format::CURRENT)).await;
        let Ok(Err(error)) = result else { break };
        let error = format!("{:#}", anyhow::Error::from(error));
        tracing::warn!(error, "failed to record the format of the data directory");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    future::pending().await
}
