//! A workload that tests the cluster's internal messages between shards by creating invitations.
//!
//! An operator creates invitations while faults are injected. The cluster stores each invitation as
//! a separate replicated record, and keeps a list of all invitations, usually in another shard. The
//! list gets an internal message when an invitation is created and when it expires. These messages
//! must arrive exactly once and in order.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, bail};
use hyper::{Method, StatusCode};
use serde_json::json;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::{
    cluster::admin_client,
    history::{NEMESIS_PROCESS, Operation, Phase},
    recorder::Recorder,
    wire::WireError,
};

/// The interval at which the test creates invitations through the admin API.
const INVITE_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of one admin request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The lifetime in seconds of a test invitation that should expire before the test run ends.
const SHORT_TTL_SECONDS: u64 = 3;
/// The lifetime in seconds of a test invitation that should still be valid when the test run ends.
const LONG_TTL_SECONDS: u64 = 30 * 24 * 60 * 60;
/// The maximum number of test invitations that stay valid for the whole run. The admin API lists at
/// most 1,000 invitations.
const MAX_LONG_LIVED: u32 = 400;
/// Maximum time, once the cluster is healthy, until the list of invitations contains exactly the
/// expected invitations.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The running test client that creates invitations through the admin API, to test messages between
/// shards.
#[derive(Debug)]
pub struct InvitationWorkload {
    admins: Vec<SocketAddr>,
    recorder: Recorder,
    stop: CancellationToken,
    /// The task that creates invitations. It returns a map from invitation number to whether the
    /// invitation must be listed at the end of the test. The map omits invitations for which this
    /// is unknown.
    task: JoinHandle<BTreeMap<u32, bool>>,
}

impl InvitationWorkload {
    /// Starts creating invitations. Requests go to each of the admin API addresses in turn.
    /// `slowdown` multiplies the interval between requests.
    pub fn spawn(admins: &[SocketAddr], slowdown: u32, recorder: &Recorder) -> Self {
        let (admins, recorder) = (admins.to_vec(), recorder.clone());
        let stop = CancellationToken::new();
        let task = tokio::spawn(create_invitations(
            admins.clone(),
            INVITE_INTERVAL * slowdown,
            recorder.clone(),
            stop.clone(),
        ));
        Self { admins, recorder, stop, task }
    }

    /// Stops creating invitations. If the cluster is healthy, waits until the list of invitations
    /// has the expected content or a timeout passes, and records the list. Does not wait for the
    /// invitations among the `abandoned` writes.
    ///
    /// # Errors
    /// Returns an error if the client task failed or no node returns the list.
    pub async fn finish(self, is_healthy: bool, abandoned: &[Operation]) -> Result<()> {
        self.stop.cancel();
        let mut expected = self.task.await.context("the invitation workload task failed")?;
        if !is_healthy {
            return Ok(());
        }
        for write in abandoned {
            if let Operation::Invite { invitation, outlives_run: true } = write {
                expected.remove(invitation);
            }
        }
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        for admin in self.admins.iter().cycle() {
            let listed = list_invitations(*admin).await;
            let has_converged = |listed: &Vec<u32>| {
                expected
                    .iter()
                    .all(|(invitation, outlives_run)| listed.contains(invitation) == *outlives_run)
            };
            match listed {
                Some(invitations) if has_converged(&invitations) || Instant::now() >= deadline => {
                    let listed = Operation::ListInvitations { invitations };
                    self.recorder.record(NEMESIS_PROCESS, Phase::Ok, listed);
                    return Ok(());
                }
                None if Instant::now() >= deadline + REQUEST_TIMEOUT => {
                    bail!("no node returned the list of invitations")
                }
                _ => sleep(INVITE_INTERVAL).await,
            }
        }
        Ok(())
    }

    /// Revokes all invitations, so that a later workload can reuse their numbers.
    pub(crate) async fn revoke_all(admin: SocketAddr) -> Result<()> {
        let mut rest = admin_client(admin);
        let list = rest.get("/admin/v1/invitations", REQUEST_TIMEOUT).await?.body;
        for invitation in list["invitations"].as_array().context("cannot list the invitations")? {
            let id = invitation["id"].as_str().context("an invitation has no id")?;
            let path = format!("/admin/v1/invitations/{id}");
            // A round leaves more invitations than the admin API's rate limit allows in a burst.
            let deadline = Instant::now() + REQUEST_TIMEOUT;
            let response = loop {
                let response = rest.request(Method::DELETE, &path, None, REQUEST_TIMEOUT).await?;
                if response.status != StatusCode::TOO_MANY_REQUESTS || Instant::now() >= deadline {
                    break response;
                }
                sleep(INVITE_INTERVAL).await;
            };
            response.success().context("cannot revoke an invitation")?;
        }
        Ok(())
    }
}

async fn create_invitations(
    admins: Vec<SocketAddr>,
    interval: Duration,
    recorder: Recorder,
    stop: CancellationToken,
) -> BTreeMap<u32, bool> {
    let mut expected = BTreeMap::new();
    for invitation in 0.. {
        if stop.run_until_cancelled(sleep(interval)).await.is_none() {
            break;
        }
        let outlives_run = invitation % 2 == 0 && invitation / 2 < MAX_LONG_LIVED;
        let operation = Operation::Invite { invitation, outlives_run };
        recorder.record(NEMESIS_PROCESS, Phase::Invoke, operation.clone());
        let seconds = if outlives_run { LONG_TTL_SECONDS } else { SHORT_TTL_SECONDS };
        let body = json!({ "seconds": seconds, "note": invitation.to_string() });
        let mut rest = admin_client(admins[invitation as usize % admins.len()]);
        let phase = match rest.post("/admin/v1/invitations", &body, REQUEST_TIMEOUT).await {
            Ok(reply) if reply.status == StatusCode::OK => Phase::Ok,
            Err(WireError::NotConnected(_)) => Phase::Fail,
            _ => Phase::Unknown,
        };
        // Remember whether the invitation must be listed at the end of the test. A short-lived
        // invitation will have expired by then. So it must be absent, even if the request that
        // created it has an unknown outcome.
        if phase == Phase::Ok || !outlives_run {
            expected.insert(invitation, outlives_run);
        }
        recorder.record(NEMESIS_PROCESS, phase, operation);
    }
    expected
}

/// Returns the listed invitation numbers, or `None` if the request fails.
async fn list_invitations(admin: SocketAddr) -> Option<Vec<u32>> {
    let reply = admin_client(admin).get("/admin/v1/invitations", REQUEST_TIMEOUT).await.ok()?;
    let invitations = reply.body["invitations"].as_array()?;
    invitations.iter().map(|invitation| invitation["note"].as_str()?.parse().ok()).collect()
}
