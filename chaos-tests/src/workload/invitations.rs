//! Invitations that an operator makes while things break. Each is an entity that tells the list of all, which
//! mostly lives in another shard, that it is there and when it is over: what one shard tells another must
//! arrive, once and in order.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, bail};
use hyper::StatusCode;
use serde_json::json;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::{
    cluster::admin_client,
    history::{NEMESIS_PROCESS, Operation, Phase, Recorder},
    wire::WireError,
};

/// Between two invitations.
const INVITE_INTERVAL: Duration = Duration::from_millis(500);
/// How long one call may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an invitation is good that is to be over in the end, in seconds.
const SHORT_TTL_SECONDS: u64 = 3;
/// The same of one that stays.
const LONG_TTL_SECONDS: u64 = 30 * 24 * 60 * 60;
/// How many stay: the list shows 1,000.
const MAX_LONG_LIVED: u32 = 400;
/// How long the list may take to hear of everything once all is well.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Somebody who invites.
#[derive(Debug)]
pub struct InvitationWorkload {
    admins: Vec<SocketAddr>,
    recorder: Recorder,
    stop: CancellationToken,
    /// What the list must say in the end, and whether it stays there.
    task: JoinHandle<BTreeMap<u32, bool>>,
}

impl InvitationWorkload {
    /// Begins, at these admin ports in turn.
    pub fn spawn(admins: &[SocketAddr], recorder: &Recorder) -> Self {
        let (admins, recorder) = (admins.to_vec(), recorder.clone());
        let stop = CancellationToken::new();
        let task = tokio::spawn(create_invitations(admins.clone(), recorder.clone(), stop.clone()));
        Self { admins, recorder, stop, task }
    }

    /// Ends. Where the cluster `is_whole` it takes down what the list says once that has heard of everything,
    /// or after a while.
    ///
    /// # Errors
    /// When no node tells.
    pub async fn finish(self, is_healthy: bool) -> Result<()> {
        self.stop.cancel();
        let expected = self.task.await.context("whoever invites failed")?;
        if !is_healthy {
            return Ok(());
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
                    bail!("nobody lists invitations")
                }
                _ => sleep(INVITE_INTERVAL).await,
            }
        }
        Ok(())
    }
}

async fn create_invitations(
    admins: Vec<SocketAddr>,
    recorder: Recorder,
    stop: CancellationToken,
) -> BTreeMap<u32, bool> {
    let mut expected = BTreeMap::new();
    for invitation in 0.. {
        if stop.run_until_cancelled(sleep(INVITE_INTERVAL)).await.is_none() {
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
        // One that ends is gone at last, whatever was answered.
        if phase == Phase::Ok || !outlives_run {
            expected.insert(invitation, outlives_run);
        }
        recorder.record(NEMESIS_PROCESS, phase, operation);
    }
    expected
}

/// What the list says; none where the node does not tell.
async fn list_invitations(admin: SocketAddr) -> Option<Vec<u32>> {
    let reply = admin_client(admin).get("/admin/v1/invitations", REQUEST_TIMEOUT).await.ok()?;
    let invitations = reply.body["invitations"].as_array()?;
    invitations.iter().map(|invitation| invitation["note"].as_str()?.parse().ok()).collect()
}
