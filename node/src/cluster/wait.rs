//! Waiting until a change is done, with a progress bar.

use std::time::Duration;

use heliograph_client::NodeChange;
use heliograph_contracts::admin::{ClusterStatus, NodeNumber, NodeState};
use indicatif::ProgressBar;
use tokio::time::Instant;

use super::{goal::Goal, target::Target};
use crate::{
    console,
    exit::{Failure, Reason},
    signals::{Asked, Signals},
};

/// How often the status is asked for: a replica takes seconds at least.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long no node may answer before the waiting ends.
const SILENCE_MAX: Duration = Duration::from_secs(60);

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
    CalledOff(NodeNumber),
}

/// Waits until `goal` is reached; answers the status that shows it.
pub(super) async fn wait(
    target: &Target,
    goal: Goal,
    signals: &mut Signals,
) -> Result<ClusterStatus, Failure> {
    tokio::select! {
        biased; // a person's wish first
        () = interrupted(signals) => {
            Err(Failure::new(Reason::Interrupted, WaitError::Interrupted))
        }
        reached = reach(target, goal) => reached,
    }
}

async fn interrupted(signals: &mut Signals) {
    while signals.next().await != Asked::Stop {}
}

async fn reach(target: &Target, goal: Goal) -> Result<ClusterStatus, Failure> {
    let bar = console::progress_bar("{spinner} {bar:30} {pos} of {len} {msg} ({elapsed})", 0);
    let (mut heard, mut removal) = (Instant::now(), Removal::default());
    let mut notice = Notice::default();
    loop {
        match target.status().await {
            Ok(status) => {
                heard = Instant::now();
                let distance = goal.distance(&status);
                if distance.left == 0 {
                    bar.finish_and_clear();
                    return Ok(status);
                }
                show(&bar, distance.left, distance.what);
                if let Some(node) = goal.leaver() {
                    removal.follow(&status, node)?;
                }
                notice.update(goal.obstacle(&status), &bar);
                if let Some(node) = goal.to_forget(&status) {
                    // What is in its way is gone; a refusal is asked again.
                    let _ = target.change(node, &NodeChange::Remove).await;
                }
            }
            Err(failure) if heard.elapsed() > SILENCE_MAX => return Err(failure),
            Err(_) => bar.set_message("no node answers"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// What was seen of a node that is to leave.
#[derive(Default)]
struct Removal {
    /// The version of the registry in which it was first: another node may answer from an older one.
    since: Option<u64>,
}

impl Removal {
    /// Fails if the removal was called off.
    fn follow(&mut self, status: &ClusterStatus, id: NodeNumber) -> Result<(), Failure> {
        if status.nodes.iter().any(|node| node.id == id && node.state == NodeState::Leaving) {
            self.since.get_or_insert(status.topology_version);
        } else if self.since.is_some_and(|since| status.topology_version > since) {
            return Err(Failure::new(Reason::Remote, WaitError::CalledOff(id)));
        }
        Ok(())
    }
}

/// The obstacle found by the previous poll, and the obstacle that was printed last.
#[derive(Default)]
struct Notice {
    seen: Option<String>,
    said: Option<String>,
}

impl Notice {
    /// Prints an obstacle once, after two consecutive polls have found it.
    fn update(&mut self, obstacle: Option<String>, bar: &ProgressBar) {
        let before = std::mem::replace(&mut self.seen, obstacle);
        if let Some(why) = before.filter(|why| self.seen.as_ref() == Some(why))
            && self.said.as_ref() != Some(&why)
        {
            bar.suspend(|| console::aside(format_args!("{why}")));
            self.said = Some(why);
        }
    }
}

/// The bar's length is the most that was ever left.
fn show(bar: &ProgressBar, left: u64, what: &'static str) {
    let total = bar.length().unwrap_or(0).max(left);
    bar.set_length(total);
    bar.set_position(total - left);
    bar.set_message(what);
}
