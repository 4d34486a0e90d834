//! `heliograph cluster init`: creates a cluster from nodes that have seed addresses.

use std::time::Duration;

use heliograph_client::Completion;
use heliograph_cluster_api::admin::DesiredState;
use tokio::time::{Instant, sleep};

use super::{
    args::{AdminArgs, InitArgs},
    client::ClusterClient,
    desired_document,
};
use crate::{
    cli::console::{print_done, print_stderr},
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
};

/// Interval between two attempts. Each attempt contacts every initial node.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `heliograph cluster init`.
pub(super) async fn run(args: &InitArgs) -> Result<(), ExitError> {
    let initial = desired_document::read(&args.file).or_exit(ExitReason::Configuration)?;
    let message = match create(&args.admin, &initial, args.timeout).await? {
        true => "the cluster is created",
        false => "the cluster already exists, so nothing was changed",
    };
    print_done(args.admin.output, message);
    Ok(())
}

/// Retries until a cluster exists, and prints the reasons for waiting to standard error. Returns
/// `true` if this call created the cluster.
async fn create(
    admin: &AdminArgs,
    initial: &DesiredState,
    timeout: Duration,
) -> Result<bool, ExitError> {
    let (started_at, mut client) = (Instant::now(), ClusterClient::from_args(admin)?);
    let (mut has_started, mut reason) = (false, String::new());
    loop {
        let current = match client.try_call(async |api| api.init(initial).await).await {
            Ok(outcome) if outcome.outcome == Completion::Done => return Ok(has_started),
            Ok(_) => {
                has_started = true;
                "the nodes are electing their first leader".to_owned()
            }
            Err(error) if error.is_retryable() => client.remote_error(error).to_string(),
            Err(error) => return Err(client.remote_error(error)),
        };
        if started_at.elapsed() >= timeout {
            return Err(exit_error!(Cluster, "timed out: {current}"));
        }
        if current != reason {
            print_stderr(format_args!("waiting: {current}"));
        }
        reason = current;
        client = client.starting_at(1);
        sleep(RETRY_INTERVAL).await;
    }
}
