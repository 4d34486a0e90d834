//! `heliograph cluster apply`: sends a desired state to the cluster, and waits until it is reached.

use std::time::Duration;

use heliograph_client::{AdminClient, ClientError};
use heliograph_cluster_api::admin::{
    ApplyReport, ClusterStatus, Comparison, DesiredState, NodeNumber,
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    args::{AdminArgs, ApplyArgs, ApplyGoal},
    client::ClusterClient,
    desired_document,
    wait::UNREACHABLE_TIMEOUT,
};
use crate::{
    cli::{
        console::{OutputFormat, outln, print_done, print_json, print_stderr},
        table::format_table,
    },
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    signals::Signals,
};

/// Interval between two attempts, and between two status requests. It also limits how fast progress
/// lines fill the log of a Kubernetes Job.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Error returned when the desired state is replaced before the cluster has reached it.
#[derive(Debug, thiserror::Error)]
#[error("another command has changed the desired state: see `heliograph cluster audit`")]
struct Superseded;

/// Runs `heliograph cluster apply`.
pub(super) async fn run(args: &ApplyArgs) -> Result<(), ExitError> {
    let desired = desired_document::read(&args.file).or_exit(ExitReason::Configuration)?;
    let mut applier = Applier::new(&args.admin, args.timeout.is_some())?;
    let mut signals = Signals::listen()?;
    let work = async {
        let report = applier.apply(&desired, args.dry_run).await?;
        print_report(args.admin.output, &report, args.dry_run);
        let Some(goal) = args.wait.filter(|_| report.stored) else { return Ok(()) };
        applier.wait(&desired, &report, goal).await?;
        let message = match goal {
            ApplyGoal::Converged if desired.scope.is_some() => "this scope has its desired nodes",
            ApplyGoal::Removed if desired.scope.is_some() => "this scope has no surplus nodes",
            ApplyGoal::Converged => "the cluster has reached the desired state",
            ApplyGoal::Removed => "the cluster has no nodes other than the desired ones",
        };
        print_done(args.admin.output, message);
        Ok(())
    };
    let result =
        signals.unless_shutdown(timeout(args.timeout.unwrap_or(Duration::MAX), work)).await;
    let message =
        "interrupted: `heliograph cluster status` shows whether the cluster is still changing";
    let result = result.ok_or_else(|| exit_error!(Interrupted, message))?;
    result.map_err(|_| exit_error!(Cluster, "timed out: {}", applier.reasons.join("; ")))?
}

/// Applies a desired state and waits for it. Prints its reasons for waiting to standard error.
struct Applier<'a> {
    admin: &'a AdminArgs,
    client: ClusterClient,
    /// Whether to retry without a limit after temporary errors. The caller then sets a timeout.
    retries: bool,
    reconnects: usize,
    /// The current reasons for waiting.
    reasons: Vec<String>,
}

impl<'a> Applier<'a> {
    fn new(admin: &'a AdminArgs, retries: bool) -> Result<Self, ExitError> {
        let (client, reasons) = (ClusterClient::from_args(admin)?, vec!["no response".to_owned()]);
        Ok(Self { admin, client, retries, reconnects: 0, reasons })
    }

    /// Sends the desired state to the cluster.
    async fn apply(
        &mut self,
        desired: &DesiredState,
        dry_run: bool,
    ) -> Result<ApplyReport, ExitError> {
        loop {
            let request = async |api: &AdminClient| api.apply(desired, dry_run).await;
            let error = match self.client.try_call(request).await {
                Ok(report) => return Ok(report),
                Err(ClientError::Rejected(rejection)) if !rejection.fields.is_empty() => {
                    let reason = &rejection.fields[0].1;
                    return Err(exit_error!(Remote, "nothing was changed: {reason}"));
                }
                Err(error) => error,
            };
            self.recover(error, self.retries)?;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the cluster status until `goal` is reached. `report` is the result of [`Self::apply`].
    async fn wait(
        &mut self,
        desired: &DesiredState,
        report: &ApplyReport,
        goal: ApplyGoal,
    ) -> Result<(), ExitError> {
        let mut last_response = Instant::now();
        loop {
            match self.client.try_call(AdminClient::status).await {
                Ok(status) => {
                    last_response = Instant::now();
                    let reasons = reasons_to_wait(&status, desired, report, goal);
                    let reasons = reasons.or_exit(ExitReason::Remote)?;
                    if reasons.is_empty() {
                        return Ok(());
                    }
                    self.print_new(reasons);
                    if !is_reliable(&status, report) {
                        self.reconnect()?;
                    }
                }
                Err(error) => {
                    let is_recent = last_response.elapsed() < UNREACHABLE_TIMEOUT;
                    self.recover(error, self.retries || is_recent)?;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Prepares a retry after `error`, or returns the error if there should be no retry.
    fn recover(&mut self, error: ClientError, may_retry: bool) -> Result<(), ExitError> {
        let should_retry = may_retry && error.is_retryable();
        let error = self.client.remote_error(error);
        if !should_retry {
            return Err(error);
        }
        self.print_new(vec![error.to_string()]);
        self.reconnect()
    }

    /// Prefers the next URL. Also opens new connections, which a load balancer may send to another
    /// node.
    fn reconnect(&mut self) -> Result<(), ExitError> {
        self.reconnects += 1;
        self.client = ClusterClient::from_args(self.admin)?.starting_at(self.reconnects);
        Ok(())
    }

    fn print_new(&mut self, reasons: Vec<String>) {
        for reason in reasons.iter().filter(|reason| !self.reasons.contains(reason)) {
            print_stderr(format_args!("waiting: {reason}"));
        }
        self.reasons = reasons;
    }
}

/// Returns `false` if the status comes from a node that is behind, or that will be cut off from the
/// cluster when it is removed.
fn is_reliable(status: &ClusterStatus, report: &ApplyReport) -> bool {
    let nodes = status.desired.as_ref().and_then(|desired| desired.state.nodes.as_ref());
    status.topology_version >= report.topology_version
        && nodes.is_none_or(|nodes| nodes.contains(&status.reported_by))
}

/// Returns the reasons why `goal` is not reached yet. The list is empty once it is reached.
fn reasons_to_wait(
    status: &ClusterStatus,
    desired: &DesiredState,
    report: &ApplyReport,
    goal: ApplyGoal,
) -> Result<Vec<String>, Superseded> {
    let node = status.reported_by;
    let is_current = status.topology_version >= report.topology_version;
    let Some(progress) = status.desired.as_ref().filter(|_| is_current) else {
        return Ok(vec![format!("node {node} has not received the desired state yet")]);
    };
    // A document with a scope never waits for another scope, whose region may be down.
    let is_own = |node: &NodeNumber| desired.scope.as_ref().is_none_or(|it| it.covers(*node));
    let stored = progress.state.nodes.iter().flatten().copied().filter(is_own);
    if desired.nodes.as_ref().is_some_and(|nodes| !stored.eq(nodes.iter().copied()))
        || (desired.replicas.is_some() && desired.replicas != progress.state.replicas)
        || (desired.leader_zones.is_some() && desired.leader_zones != progress.state.leader_zones)
    {
        return Err(Superseded);
    }
    let is_reached = match goal {
        ApplyGoal::Converged if desired.scope.is_none() => progress.converged,
        ApplyGoal::Converged => !progress.joining.iter().chain(&progress.leaving).any(is_own),
        ApplyGoal::Removed => !progress.leaving.iter().any(is_own),
    };
    if is_reached {
        return Ok(Vec::new());
    }
    let mut reasons = progress.waiting.clone();
    if progress.leaving.contains(&node) {
        reasons.push(format!(
            "node {node} serves this command, but may never learn of its own removal: prefer the \
             URL of a node that stays"
        ));
    }
    Ok(reasons)
}

/// Prints what a desired state changes.
fn print_report(output: OutputFormat, report: &ApplyReport, dry_run: bool) {
    if output == OutputFormat::Json {
        return print_json(report);
    }
    if !report.changes.is_empty() {
        let row = |Comparison { key, desired, actual }| vec![key, actual, desired];
        outln!("{}", format_table(["KEY", "FROM", "TO"], report.changes.iter().cloned().map(row)));
    }
    if report.changes.iter().any(|change| change.key == "replicas" && change.desired == "1") {
        eprintln!("warning: with 1 replica, the loss of one disk loses messages");
    }
    let summary = match (report.changes.is_empty(), dry_run) {
        (true, _) => "no changes",
        (false, false) => "applied",
        (false, true) => "dry run: nothing was changed",
    };
    outln!("{summary}");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the status of a cluster that wants nodes 1 and 2, of which node 2 has not joined.
    fn status(version: u64) -> ClusterStatus {
        let desired = json!({"state": {"nodes": [1, 2]}, "converged": false, "comparisons": [],
            "joining": [2], "leaving": [], "waiting": ["node 2 must start and join"]});
        let status = json!({"cluster_id": "", "topology_version": version, "answered_by": 1,
            "health": "healthy", "nodes": [], "groups": [], "moves": [], "desired": desired});
        serde_json::from_value(status).unwrap()
    }

    fn reasons(version: u64, document: &str, goal: ApplyGoal) -> Result<usize, Superseded> {
        let report = ApplyReport { changes: Vec::new(), stored: true, topology_version: 5 };
        let desired = desired_document::parse(document).unwrap();
        reasons_to_wait(&status(version), &desired, &report, goal).map(|reasons| reasons.len())
    }

    #[test]
    fn waiting_for_removals_ignores_new_nodes_but_not_a_stale_status() {
        assert_eq!(reasons(5, "nodes = 2", ApplyGoal::Converged).unwrap(), 1);
        assert_eq!(reasons(5, "nodes = 2", ApplyGoal::Removed).unwrap(), 0);
        assert_eq!(reasons(4, "nodes = 1", ApplyGoal::Removed).unwrap(), 1);
    }

    #[test]
    fn scope_waits_only_for_its_own_nodes() {
        for (name, expected) in [("a", 0), ("b", 1)] {
            let ranges = "ranges = { a = '1-1', b = '2-2' }";
            let document = format!("nodes = 1\n[scope]\nname = '{name}'\n{ranges}");
            assert_eq!(reasons(5, &document, ApplyGoal::Converged).unwrap(), expected, "{name}");
        }
    }

    #[test]
    fn waiting_fails_if_another_command_changes_the_nodes() {
        let result = reasons(6, "nodes = 1", ApplyGoal::Removed);
        assert!(matches!(result, Err(Superseded)), "{result:?}");
    }

    #[test]
    fn waiting_fails_if_another_command_changes_the_leader_zones() {
        let result = reasons(6, "leader-zones = ['a']", ApplyGoal::Converged);
        assert!(matches!(result, Err(Superseded)), "{result:?}");
    }
}
