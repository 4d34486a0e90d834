//! Limits the unfinished work that each network has inside the cluster.
//!
//! A network may start more work while it has less in progress than remains free of a fixed window.
//! One busy network therefore gets half of the window, and several share it equally. Further calls
//! wait, and the network's devices that have used the least go first. Every network may have a
//! little work in progress, so a light client never waits for another network.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use heliograph_cluster_api::work::{Lane, Ticket, Work};
use metrics::{Counter, counter};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, sleep},
};

use super::{
    account::{Account, Resource, Usage, WorkQueue},
    fair_queue::FairQueue,
};
use crate::metrics::{CLUSTER_CALLS_QUEUED, CLUSTER_WORK};

/// Size of each lane's window, in calls. Half of it allows 200,000 calls per second at a latency of
/// 5 ms, and all of it is 25% of what a node's router accepts.
const WINDOW: usize = 2048;
/// Number of calls that a network may always have in progress, which is enough for a household.
const MIN_SHARE: usize = 16;
/// Number of bytes that cost as much as one call.
const BYTES_PER_CALL: usize = 2048;
/// Number of rows that cost as much as one call.
const ROWS_PER_CALL: usize = 4;
/// Approximate CPU time of one call on all nodes together.
const CALL_TIME: Duration = Duration::from_micros(50);
/// Interval at which the queue looks for work that no longer counts, while calls are waiting.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(10);

/// A lane, and the id of the account of a network or an IPv6 provider.
type Key = (Lane, u64);

/// The queue in front of the cluster, which all clients of a node share.
pub(super) struct ClusterQueue {
    state: Mutex<State>,
    first_waiter: Notify,
    /// The calls, rows and bytes that were charged.
    charged: [Counter; 3],
}

#[derive(Default)]
struct State {
    /// The weight of all unfinished work, in order of expiry.
    unfinished: BTreeMap<Ticket, (Key, usize)>,
    /// The networks that have unfinished work. The connection limits bound their number.
    networks: HashMap<Key, Network>,
    lane_weights: [usize; 2],
    waiters: usize,
    last_ticket: u64,
}

struct Network {
    weight: usize,
    waiting: FairQueue<Waiter>,
}

struct Waiter {
    weight: usize,
    max_time: Duration,
    admitted: oneshot::Sender<Ticket>,
}

/// Returns the number of small calls that cost as much as `work`.
fn weight(work: Work) -> usize {
    work.calls + work.rows / ROWS_PER_CALL + work.bytes / BYTES_PER_CALL
}

impl ClusterQueue {
    pub(super) fn new() -> Self {
        let charged = ["calls", "rows", "bytes"].map(|unit| counter!(CLUSTER_WORK, "unit" => unit));
        Self { state: Mutex::default(), first_waiter: Notify::new(), charged }
    }

    /// Admits the calls that wait only for canceled or slow work. Runs until the future is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.first_waiter.notified().await;
            while self.state.lock().expire(Instant::now()).waiters > 0 {
                sleep(EXPIRY_INTERVAL).await;
            }
        }
    }
}

impl State {
    fn has_room(&self, key @ (lane, _): Key) -> bool {
        let free = WINDOW.saturating_sub(self.lane_weights[lane as usize]);
        self.networks.get(&key).is_none_or(|network| network.weight < free.max(MIN_SHARE))
    }

    fn network(&mut self, key: Key) -> &mut Network {
        let empty = || Network { weight: 0, waiting: FairQueue::new(Resource::Cluster) };
        self.networks.entry(key).or_insert_with(empty)
    }

    fn start(&mut self, key: Key, weight: usize, until: Instant) -> Ticket {
        self.network(key).weight += weight;
        self.lane_weights[key.0 as usize] += weight;
        self.last_ticket += 1;
        self.unfinished.insert((until, self.last_ticket), (key, weight));
        (until, self.last_ticket)
    }

    /// Ends the work of `ticket`, and admits the next calls of its network. A network whose calls
    /// wait always has unfinished work, so no other network needs a check.
    fn finish(&mut self, ticket: Ticket) {
        let Some((key, weight)) = self.unfinished.remove(&ticket) else { return };
        self.network(key).weight -= weight;
        self.lane_weights[key.0 as usize] -= weight;
        while self.has_room(key)
            && let Some(Waiter { weight, max_time, admitted }) = self.network(key).waiting.pop()
        {
            self.waiters -= 1;
            if !admitted.is_closed() {
                // If the caller gives up just now, its work expires like that of a canceled call.
                let _ = admitted.send(self.start(key, weight, Instant::now() + max_time));
            }
        }
        if self.network(key).weight == 0 {
            self.networks.remove(&key);
        }
    }

    fn expire(&mut self, now: Instant) -> &mut Self {
        while let Some((&ticket, _)) = self.unfinished.first_key_value()
            && ticket.0 <= now
        {
            self.finish(ticket);
        }
        self
    }
}

/// Returns the id of the account's network or IPv6 provider, which is two levels below the root.
fn network_of(mut account: &Account) -> u64 {
    let mut ids = [account.id; 2];
    while let Some(parent) = &account.parent {
        (account, ids) = (parent, [account.id, ids[0]]);
    }
    ids[1]
}

impl WorkQueue for ClusterQueue {
    fn charge(&self, account: &Account, work: Work) {
        let time = CALL_TIME.saturating_mul(weight(work).try_into().unwrap_or(u32::MAX));
        account.charge(Resource::Cluster, Usage { time, turns: 0 });
        let amounts = [work.calls, work.rows, work.bytes];
        for (counter, amount) in self.charged.iter().zip(amounts) {
            counter.increment(amount as u64);
        }
    }

    fn admit(
        &self,
        account: &Arc<Account>,
        lane: Lane,
        work: Work,
        max_time: Duration,
    ) -> Result<Ticket, oneshot::Receiver<Ticket>> {
        let (key, weight, now) = ((lane, network_of(account)), weight(work).max(1), Instant::now());
        let mut state = self.state.lock();
        if state.expire(now).has_room(key) && state.network(key).waiting.is_empty() {
            return Ok(state.start(key, weight, now + max_time));
        }
        let (admitted, receiver) = oneshot::channel();
        state.network(key).waiting.push(account, Waiter { weight, max_time, admitted });
        state.waiters += 1;
        if state.waiters == 1 {
            self.first_waiter.notify_one();
        }
        drop(state);
        counter!(CLUSTER_CALLS_QUEUED).increment(1);
        Err(receiver)
    }

    fn finish(&self, ticket: Ticket) {
        self.state.lock().finish(ticket);
    }

    fn is_backlogged(&self, account: &Account) -> bool {
        let (network, state) = (network_of(account), self.state.lock());
        state.waiters > 0
            && [Lane::Calls, Lane::Transactions].into_iter().any(|lane| {
                state.networks.get(&(lane, network)).is_some_and(|it| !it.waiting.is_empty())
            })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv6Addr};

    use heliograph_cluster_api::work::{self, MAX_CALL_TIME, WorkAccount};

    use super::{super::ledger::Ledger, *};

    struct Clients {
        queue: Arc<ClusterQueue>,
        ledger: Ledger,
    }

    impl Clients {
        fn new() -> Self {
            let queue = Arc::new(ClusterQueue::new());
            Self { ledger: Ledger::new(&queue), queue }
        }

        fn device(&self, address: impl Into<IpAddr>, name: &str) -> Arc<Account> {
            self.ledger.device(address.into().into(), name)
        }
    }

    fn admit(device: &Arc<Account>, bytes: usize) -> Result<Ticket, oneshot::Receiver<Ticket>> {
        WorkAccount::charge(&**device, Work::call(bytes));
        Arc::clone(device).admit(Lane::Calls, Work::call(bytes), MAX_CALL_TIME)
    }

    /// Starts calls until one has to wait, and returns the others.
    fn fill(device: &Arc<Account>, bytes: usize) -> Vec<Ticket> {
        (0..2 * WINDOW).map_while(|_| admit(device, bytes).ok()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn busy_networks_leave_room_for_light_one() {
        let clients = Clients::new();
        let shares: Vec<_> = (0..300_u32)
            .map(|network| fill(&clients.device(network.to_be_bytes(), "mallory"), 0).len())
            .collect();
        assert_eq!((shares[0], shares[1], shares[299]), (WINDOW / 2, WINDOW / 4, MIN_SHARE));
        assert!(admit(&clients.device([192, 0, 2, 1], "alice"), 1 << 20).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn large_calls_take_more_of_the_window() {
        let calls = fill(&Clients::new().device([192, 0, 2, 1], "mallory"), 63 * BYTES_PER_CALL);
        assert_eq!(calls.len(), WINDOW / 2 / 64);
    }

    #[tokio::test(start_paused = true)]
    async fn networks_of_one_provider_share_one_part() {
        let clients = Clients::new();
        let device =
            |network| clients.device(Ipv6Addr::new(0x2001, 0xdb8, network, 0, 0, 0, 0, 1), "");
        assert_eq!((fill(&device(1), 0).len(), fill(&device(2), 0).len()), (WINDOW / 2, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn light_device_overtakes_heavy_neighbor() {
        let clients = Clients::new();
        let [alice, mallory] = ["alice", "mallory"].map(|id| clients.device([192, 0, 2, 1], id));
        let unfinished = fill(&mallory, 0);
        let mut heavy = admit(&mallory, 0).unwrap_err();
        let mut light = admit(&alice, 0).unwrap_err();
        assert!(alice.is_backlogged());
        mallory.finish(unfinished[0]);
        assert!(light.try_recv().is_ok() && heavy.try_recv().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn canceled_call_counts_until_it_expires() {
        let clients = Clients::new();
        let mallory = clients.device([192, 0, 2, 1], "mallory");
        let call = async |work, future: std::future::Pending<()>| {
            let (future, deadline) = (std::pin::pin!(future), Instant::now() + MAX_CALL_TIME / 2);
            work::call(work, MAX_CALL_TIME, deadline, future).await
        };
        let calls = async {
            let large = call(Work::call(WINDOW * BYTES_PER_CALL), std::future::pending());
            tokio::time::timeout(Duration::ZERO, large).await.unwrap_err();
            assert_eq!(call(Work::call(0), std::future::pending()).await, None);
            let ticket = admit(&mallory, 0).unwrap_err().await.unwrap();
            mallory.finish(ticket);
        };
        let started = Instant::now();
        tokio::select! {
            () = work::scope(Some(mallory.clone()), calls) => {}
            () = Arc::clone(&clients.queue).run() => {}
        }
        assert!((MAX_CALL_TIME..2 * MAX_CALL_TIME).contains(&started.elapsed()));
        let state = clients.queue.state.lock();
        assert!(state.networks.is_empty() && state.lane_weights == [0; 2] && state.waiters == 0);
    }
}
