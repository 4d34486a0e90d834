//! The CPU usage of a client or a group of clients, in virtual time.
//!
//! Accounts form a tree. Each account has a virtual clock, and each of its children has a position
//! on that clock, which advances with the CPU time that the child uses. The child with the lowest
//! position goes first. This is hierarchical start-time fair queuing (Goyal, Vin and Cheng, 1996).

use std::{
    iter::successors,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use heliograph_cluster_api::work::{Lane, Ticket, Work, WorkAccount};
use tokio::sync::oneshot;

/// Maximum lag of the clock behind the busy accounts, in nanoseconds. A light client starts at the
/// clock, so it can use this much before it has to take turns with them. 20 ms also absorb a poll
/// that seems long because the operating system preempted the thread.
const BURST_NS: u64 = 20_000_000;
/// Maximum lead of an account over the clock. This bounds the penalty for a poll during which
/// the process was suspended.
const MAX_LEAD_NS: u64 = 100_000_000;
/// CPU time that a new account pays in advance, enough for a handshake and a login. New identities
/// therefore do not overtake known light clients. They also keep their position until they have
/// logged in, so a reconnect storm completes connections in order instead of all at the end.
const PREPAID_NS: u64 = 2_000_000;

/// A resource of the clients. Each is shared separately, because they work in parallel.
#[derive(Clone, Copy)]
pub(crate) enum Resource {
    /// The async worker threads.
    Async,
    /// The blocking threads.
    Blocking,
    /// The cluster, whose CPU time is estimated from calls, rows and bytes.
    Cluster,
}

/// The work that was charged to an account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Time on async and blocking threads, and inside the cluster.
    pub time: Duration,
    /// Number of reads, requests, frames and other steps that needed a turn.
    pub turns: u64,
}

/// A node in the tree of accounts.
#[derive(Default)]
pub(crate) struct Account {
    /// A unique number. Older accounts have lower numbers, and the root has 0.
    pub(super) id: u64,
    pub(super) parent: Option<Arc<Account>>,
    weight: u64,
    used_ns: AtomicU64,
    turns: AtomicU64,
    times: [VirtualTime; 3],
    /// The time until which a light network would need for this network's calls into the cluster.
    pub(super) busy_until_ms: AtomicU64,
    /// The queue in front of the cluster. Only the root has it.
    cluster: Option<Arc<dyn WorkQueue>>,
}

/// The queue that implements [`WorkAccount`] for all accounts of a tree.
pub(super) trait WorkQueue: Send + Sync {
    fn charge(&self, account: &Account, work: Work);
    fn admit(
        &self,
        account: &Arc<Account>,
        lane: Lane,
        work: Work,
        max_time: Duration,
    ) -> Result<Ticket, oneshot::Receiver<Ticket>>;
    fn finish(&self, ticket: Ticket, is_canceled: bool);
    fn is_backlogged(&self, account: &Account) -> bool;
}

#[derive(Default)]
struct VirtualTime {
    /// The account's position on its parent's clock.
    position: AtomicU64,
    clock: AtomicU64,
    waiting_children: AtomicU64,
}

impl Account {
    /// Creates the root of the clients' accounts.
    pub(super) fn root(cluster: Arc<dyn WorkQueue>) -> Arc<Self> {
        Arc::new(Self { cluster: Some(cluster), ..Self::default() })
    }

    /// Creates a child. Busy siblings get CPU time in proportion to their weights.
    pub(super) fn child(self: &Arc<Self>, weight: u64) -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let times = self.times.each_ref().map(|time| VirtualTime {
            position: (time.clock.load(Relaxed) + PREPAID_NS / weight).into(),
            ..VirtualTime::default()
        });
        let (id, parent) = (NEXT_ID.fetch_add(1, Relaxed), Some(Arc::clone(self)));
        Arc::new(Self { id, parent, weight, times, ..Self::default() })
    }

    fn queue(&self) -> &dyn WorkQueue {
        match &self.parent {
            Some(parent) => parent.queue(),
            None => {
                self.cluster.as_deref().expect("the root of the clients' accounts has the queue")
            }
        }
    }

    /// Charges this account and its ancestors.
    pub(super) fn charge(&self, resource: Resource, usage: Usage) {
        let Some(parent) = &self.parent else { return };
        let cost = usage.time.as_nanos().min(MAX_LEAD_NS.into()) as u64;
        if usage.turns > 0 {
            self.turns.fetch_add(usage.turns, Relaxed);
        }
        let prepaid = PREPAID_NS.saturating_sub(self.used_ns.fetch_add(cost, Relaxed));
        let due = cost.saturating_sub(prepaid) / self.weight;
        // The clock runs at up to half the speed of the busy accounts, so that they pull ahead of
        // light clients. It must run, or a stream of new accounts would starve the old ones.
        let shared = &parent.times[resource as usize];
        let tick = cost / self.weight / (2 * (shared.waiting_children.load(Relaxed) + 1));
        let clock = shared.clock.fetch_add(tick, Relaxed);
        if due > 0 {
            let advance = |old: u64| Some((old.max(clock) + due).min(clock + MAX_LEAD_NS));
            let _ = self.times[resource as usize].position.try_update(Relaxed, Relaxed, advance);
        }
        parent.charge(resource, usage);
    }

    pub(super) fn usage(&self) -> Usage {
        let time = Duration::from_nanos(self.used_ns.load(Relaxed));
        Usage { time, turns: self.turns.load(Relaxed) }
    }

    pub(super) fn position(&self, resource: Resource) -> u64 {
        self.times[resource as usize].position.load(Relaxed)
    }

    /// Returns how far the account is ahead of its parent's clock for each [`Resource`], in
    /// nanoseconds.
    pub(super) fn leads(&self) -> impl Iterator<Item = u64> {
        let times = self.parent.iter().flat_map(|parent| self.times.iter().zip(&parent.times));
        times.map(|(own, all)| own.position.load(Relaxed).saturating_sub(all.clock.load(Relaxed)))
    }

    /// Returns the account's network or IPv6 provider, which is two levels below the root.
    pub(super) fn network(&self) -> Option<&Arc<Self>> {
        let depth = |account: &Self| successors(Some(account), |it| it.parent.as_deref()).count();
        successors(self.parent.as_ref(), |it| it.parent.as_ref()).find(|it| depth(it) == 3)
    }

    /// Returns `true` if the network has recently used little time on the async workers. The limit
    /// is below [`PREPAID_NS`], so that a flood from new addresses does not count as light.
    /// The queue in front of the cluster has its own definition, which counts calls.
    pub(super) fn is_in_light_network(&self) -> bool {
        self.network().is_some_and(|network| network.leads().next() < Some(PREPAID_NS / 2))
    }

    /// Records that this account starts to wait among its siblings.
    pub(super) fn start_waiting(&self, resource: Resource) {
        if let Some(parent) = &self.parent {
            parent.times[resource as usize].waiting_children.fetch_add(1, Relaxed);
        }
    }

    /// Records that this account was chosen among its siblings. No waiting sibling has used less,
    /// so the clock catches up. CPU time that no other client wanted thus leaves no debt.
    pub(super) fn finish_waiting(&self, resource: Resource) {
        if let Some(parent) = &self.parent {
            let shared = &parent.times[resource as usize];
            shared.waiting_children.fetch_sub(1, Relaxed);
            shared.clock.fetch_max(self.position(resource).saturating_sub(BURST_NS), Relaxed);
        }
    }
}

impl WorkAccount for Account {
    fn charge(&self, work: Work) {
        self.queue().charge(self, work);
    }

    fn admit(
        self: Arc<Self>,
        lane: Lane,
        work: Work,
        max_time: Duration,
    ) -> Result<Ticket, oneshot::Receiver<Ticket>> {
        self.queue().admit(&self, lane, work, max_time)
    }

    fn finish(&self, ticket: Ticket, is_canceled: bool) {
        self.queue().finish(ticket, is_canceled);
    }

    fn is_backlogged(&self) -> bool {
        self.queue().is_backlogged(self)
    }
}
