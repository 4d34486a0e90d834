//! Implements `--wait`: polls the cluster status until an operation finishes, and shows a progress
//! bar.

use std::time::Duration;

use heliograph_client::NodeChange;
use heliograph_cluster_api::admin::{ClusterStatus, NodeNumber, NodeState};
use indicatif::ProgressBar;
use tokio::time::Instant;

use super::{client::ClusterClient, wait_condition::WaitCondition};
use crate::{
    cli::console,
    exit::{ExitError, ExitReason},
    signals::{SignalEvent, Signals},
};

/// Interval between status requests. Moving a replica takes seconds or longer, so faster polling
/// would not help.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time to keep waiting while no node responds.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why `--wait` stopped before the operation finished.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
enum WaitError {
    /// The user pressed Ctrl-C.
    #[error(
        "stopped waiting, but the operation continues: check its progress with `heliograph \
         cluster status`"
    )]
    Interrupted,
    /// An operator canceled the removal with `undrain`.
    #[error("the removal of node {0} was canceled: see `heliograph cluster audit`")]
    RemovalCanceled(NodeNumber),
}

/// Waits until `condition` is met, and returns the status that satisfied it.
pub(super) async fn wait_for(
    client: &ClusterClient,
    condition: WaitCondition,
    signals: &mut Signals,
) -> Result<ClusterStatus, ExitError> {
    tokio::select! {
        biased; // Check for Ctrl-C before polling the cluster.
        () = wait_for_interrupt(signals) => {
            Err(ExitError::new(ExitReason::Interrupted, WaitError::Interrupted))
        }
        result = poll_until(client, condition) => result,
    }
}

async fn wait_for_interrupt(signals: &mut Signals) {
    while signals.recv().await != SignalEvent::Shutdown {}
}

async fn poll_until(
    client: &ClusterClient,
    condition: WaitCondition,
) -> Result<ClusterStatus, ExitError> {
    let bar = console::progress_bar("{spinner} {bar:30} {pos} of {len} {msg} ({elapsed})", 0);
    let (mut last_response, mut removal) = (Instant::now(), RemovalTracker::default());
    let mut reporter = BlockerReporter::default();
    loop {
        match client.status().await {
            Ok(status) => {
                last_response = Instant::now();
                let remaining = condition.remaining_work(&status);
                if remaining.count == 0 {
                    bar.finish_and_clear();
                    return Ok(status);
                }
                update_progress(&bar, remaining.count, remaining.unit);
                if let Some(node) = condition.leaving_node() {
                    removal.check_not_canceled(&status, node)?;
                }
                reporter.update(condition.blocker(&status), &bar);
                if let Some(node) = condition.removable_node(&status) {
                    // The leaving node has no replicas left, so remove it from the cluster. Ignore
                    // a failure, because the next iteration sends the request again.
                    let _ = client.change_node(node, &NodeChange::Remove).await;
                }
            }
            Err(failure) if last_response.elapsed() > UNREACHABLE_TIMEOUT => return Err(failure),
            Err(_) => bar.set_message("(no node is reachable)"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Detects whether an operator cancels the removal of a node while `cluster remove --wait` is
/// waiting for that removal.
#[derive(Default)]
struct RemovalTracker {
    /// The version of the cluster's metadata in which the node was first seen leaving. A status
    /// with an older version comes from a node that is behind, and is ignored.
    leaving_since_version: Option<u64>,
}

impl RemovalTracker {
    /// Returns an error if the removal of node `id` was canceled.
    fn check_not_canceled(
        &mut self,
        status: &ClusterStatus,
        id: NodeNumber,
    ) -> Result<(), ExitError> {
        if status.nodes.iter().any(|node| node.id == id && node.state == NodeState::Leaving) {
            self.leaving_since_version.get_or_insert(status.topology_version);
        } else if self
            .leaving_since_version
            .is_some_and(|leaving_since_version| status.topology_version > leaving_since_version)
        {
            return Err(ExitError::new(ExitReason::Remote, WaitError::RemovalCanceled(id)));
        }
        Ok(())
    }
}

/// Prints why the operation that `--wait` waits for is blocked. Skips a reason that appears in only
/// one status poll, or that was just printed.
#[derive(Default)]
struct BlockerReporter {
    last_seen: Option<String>,
    last_printed: Option<String>,
}

impl BlockerReporter {
    /// Takes the reason why the operation is blocked, according to the latest status poll. Prints
    /// the reason if the previous poll found it too, unless it was just printed.
    fn update(&mut self, blocker: Option<String>, bar: &ProgressBar) {
        let previous = std::mem::replace(&mut self.last_seen, blocker);
        if let Some(reason) = previous.filter(|reason| self.last_seen.as_ref() == Some(reason))
            && self.last_printed.as_ref() != Some(&reason)
        {
            bar.suspend(|| console::print_stderr(format_args!("{reason}")));
            self.last_printed = Some(reason);
        }
    }
}

/// Shows the `remaining` work in the progress bar. The total is not known in advance, so the bar
/// uses the largest value of `remaining` seen so far.
fn update_progress(bar: &ProgressBar, remaining: u64, unit: &'static str) {
    let total = bar.length().unwrap_or(0).max(remaining);
    bar.set_length(total);
    bar.set_position(total - remaining);
    bar.set_message(unit);
}
