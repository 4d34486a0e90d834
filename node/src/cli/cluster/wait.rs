//! Waiting until a change is done, with a progress bar.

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

/// How often the status is asked for: a replica takes seconds at least.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long no node may answer before the waiting ends.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the waiting ended early.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
enum WaitError {
    /// Ctrl-C.
    #[error(
        "stopped waiting; the cluster goes on with it: `heliograph cluster status` shows how far it is"
    )]
    Interrupted,
    /// Somebody ran `undrain`.
    #[error("the removal of node {0} was called off: `heliograph cluster audit` shows when")]
    RemovalCanceled(NodeNumber),
}

/// Waits until `goal` is reached; answers the status that shows it.
pub(super) async fn wait_for(
    client: &ClusterClient,
    condition: WaitCondition,
    signals: &mut Signals,
) -> Result<ClusterStatus, ExitError> {
    tokio::select! {
        biased; // a person's wish first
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
                    // What is in its way is gone; a refusal is asked again.
                    let _ = client.change_node(node, &NodeChange::Remove).await;
                }
            }
            Err(failure) if last_response.elapsed() > UNREACHABLE_TIMEOUT => return Err(failure),
            Err(_) => bar.set_message("no node answers"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What was seen of a node that is to leave.
#[derive(Default)]
struct RemovalTracker {
    /// The version of the registry in which it was first: another node may answer from an older one.
    leaving_since_version: Option<u64>,
}

impl RemovalTracker {
    /// Fails if the removal was called off.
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

/// The obstacle found by the previous poll, and the obstacle that was printed last.
#[derive(Default)]
struct BlockerReporter {
    last_seen: Option<String>,
    last_printed: Option<String>,
}

impl BlockerReporter {
    /// Prints an obstacle once, after two consecutive polls have found it.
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

/// The bar's length is the most that was ever left.
fn update_progress(bar: &ProgressBar, remaining: u64, unit: &'static str) {
    let total = bar.length().unwrap_or(0).max(remaining);
    bar.set_length(total);
    bar.set_position(total - remaining);
    bar.set_message(unit);
}
