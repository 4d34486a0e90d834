//! Confirms with a majority that this replica is still the leader (Raft's ReadIndex).
//!
//! The lease cannot prove that, because a closed tripwire lets the followers elect a new leader
//! early. A *round* asks the other voters for their terms. If a majority has no later term, no other
//! leader existed when the round began. A leader applies each entry before it responds to the
//! entry's client, so its state then contains every write that was accepted before the round.
//!
//! Callers that arrive during a round share the next round. openraft's `ensure_linearizable` is not
//! used, because it waits for the followers' disks and has the fault that [`super::leader_lease`]
//! describes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use heliograph_tasks::Supervisor;
use heliograph_transport::Lane;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, timeout},
};

use super::{
    append_pipeline::DISTANT_ROUND_TRIP, leader_lease::has_majority, network::GroupNetworkFactory,
    rpc::RpcKind,
};

/// Maximum time that a round waits for the previous round. Rounds between regions thus overlap, and
/// a read waits for about one round trip instead of up to two.
const MAX_BATCH_DELAY: Duration = DISTANT_ROUND_TRIP;
/// Timeout for a round. The lease has expired by then, so further callers fail at once.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// A leader's term, and its sets of voters. There are two sets during joint consensus.
pub(super) type Electorate = (u64, Vec<BTreeSet<u64>>);

/// The callers that wait for a confirmation of one replica's leadership.
pub(super) struct ReadIndex {
    network: GroupNetworkFactory,
    /// The Raft id of the local replica.
    leader: u64,
    /// The callers of the next round. The limits on requests and on queued commands bound them.
    batch: Mutex<Vec<oneshot::Sender<u64>>>,
    turn: Semaphore,
    tasks: Supervisor,
}

impl ReadIndex {
    pub(super) fn new(network: GroupNetworkFactory, leader: u64, tasks: Supervisor) -> Arc<Self> {
        Arc::new(Self { network, leader, batch: Mutex::default(), turn: Semaphore::new(1), tasks })
    }

    /// Joins the next round. The receiver gets the confirmed term, or closes if the round fails.
    ///
    /// If this caller starts the round, `electorate` is called when the round begins. It returns
    /// `None` if the replica no longer leads.
    pub(super) fn join(
        self: &Arc<Self>,
        electorate: impl FnOnce() -> Option<Electorate> + Send + 'static,
    ) -> oneshot::Receiver<u64> {
        let ((sender, receiver), mut batch) = (oneshot::channel(), self.batch.lock());
        batch.push(sender);
        if batch.len() == 1 {
            drop(batch);
            let this = Arc::clone(self);
            self.tasks.spawn_critical("read-index", async move {
                let _turn = timeout(MAX_BATCH_DELAY, this.turn.acquire()).await;
                let callers = std::mem::take(&mut *this.batch.lock());
                if let Some((term, voter_sets)) = electorate()
                    && this.is_confirmed(term, &voter_sets).await
                {
                    // A caller may have timed out.
                    callers.into_iter().for_each(|caller| _ = caller.send(term));
                }
            });
        }
        receiver
    }

    /// Returns `true` as soon as a majority of each set has reported no term after `term`.
    async fn is_confirmed(&self, term: u64, voter_sets: &[BTreeSet<u64>]) -> bool {
        if self.network.log.term() != term {
            return false;
        }
        let deadline = Instant::now() + ROUND_TIMEOUT;
        let others: BTreeSet<_> =
            voter_sets.iter().flatten().filter(|voter| **voter != self.leader).collect();
        let ask = async |voter: u64| {
            let call = self.network.call(voter, Lane::Urgent, RpcKind::Term, &(), 0, deadline);
            call.await.is_ok_and(|own: u64| own <= term).then_some(voter)
        };
        let mut responses = FuturesUnordered::from_iter(others.into_iter().copied().map(ask));
        let mut confirmed = vec![self.leader];
        while !has_majority(voter_sets, |voter| confirmed.contains(&voter)) {
            let Some(response) = responses.next().await else { return false };
            confirmed.extend(response);
        }
        true
    }
}
