//! Group commit for the operations on one group.
//!
//! The transactions of an entity run one after another, and each takes a Raft round trip. A node
//! therefore has one transaction in flight per group, and puts all operations that arrive in the
//! meantime into the next transaction. An operation on an idle group starts immediately.

use std::{
    collections::{HashMap, VecDeque, hash_map::Entry},
    sync::Arc,
};

use heliograph_cluster_api::{
    ClusterServices, Relay,
    entities::{ChangeError, Entities, EntityError, EntityId, Transaction},
    work::{self, Work, WorkAccount},
};
use heliograph_mosa_wire::groups::GroupSend;
use heliograph_mosa_wire::groups::MAX_SEND_BYTES;
use heliograph_server::Problem;
use heliograph_tasks::Supervisor;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::{sync::oneshot, time::timeout_at};

use super::{
    group::{GroupError, Retention},
    operations::{Action, Operation, Outcome, apply},
};
use crate::{codes, metrics, timeout::RequestTimeout};

/// Maximum number of operations that wait for one group on one node. It allows 4 for each member.
const MAX_WAITING: usize = 1024;
/// Maximum number of messages, files and acknowledgments in a transaction. Each needs up to 5 rows,
/// which leaves room for a notice to every member.
const MAX_BATCH_ITEMS: usize = 140;

struct Waiting {
    operation: Operation,
    /// The client that has requested the operation.
    account: Option<Arc<dyn WorkAccount>>,
    reply: oneshot::Sender<Result<Outcome, Problem>>,
}

/// The results of a batch. They are too large for the response that a transaction stores, and a
/// repeated transaction computes them again.
#[derive(Serialize)]
struct Results {
    #[serde(skip)]
    each: Vec<Result<Outcome, GroupError>>,
}

/// Runs the operations on each group in batches.
pub(super) struct Batcher {
    relay: Arc<dyn Relay>,
    entities: Entities,
    timeout: RequestTimeout,
    /// The waiting operations of each group that has a running task.
    queues: Mutex<HashMap<EntityId, VecDeque<Waiting>>>,
    /// The tasks end by their own deadlines and are never canceled, because requests in flight must
    /// still finish while the server shuts down.
    tasks: Supervisor,
}

impl Batcher {
    pub(super) fn new(cluster: &ClusterServices, timeout: RequestTimeout) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            entities: cluster.entities.for_large_entities(),
            timeout,
            queues: Mutex::default(),
            tasks: Supervisor::default(),
        }
    }

    /// Returns the retention of new entries under the current settings.
    pub(super) fn retention(&self) -> Retention {
        let (ttl, dedup_window) = (self.relay.settings().default_ttl, self.relay.dedup_window());
        Retention { ttl, dedup_window }
    }

    /// Runs an operation in the group's next transaction.
    pub(super) async fn run(
        self: &Arc<Self>,
        group: &EntityId,
        operation: Operation,
    ) -> Result<Outcome, Problem> {
        // The batch may run as another member, which must not make this operation free.
        work::charge(work_of(&operation));
        let (reply, result) = oneshot::channel();
        let waiting = Waiting { operation, account: work::account(), reply };
        let is_idle = match self.queues.lock().entry(group.clone()) {
            Entry::Occupied(queue) if queue.get().len() >= MAX_WAITING => {
                return Err(codes::OVERLOADED.into());
            }
            Entry::Occupied(queue) => {
                queue.into_mut().push_back(waiting);
                false
            }
            Entry::Vacant(queue) => {
                queue.insert([waiting].into());
                true
            }
        };
        if is_idle {
            self.tasks.spawn("group-batches", Arc::clone(self).drain(group.clone()));
        }
        match timeout_at(self.timeout.deadline(), result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(codes::INTERNAL.into()),
            Err(_) => Err(codes::UNAVAILABLE.into()),
        }
    }

    /// Runs the batches of a group until no operation waits.
    async fn drain(self: Arc<Self>, group: EntityId) {
        while let Some(batch) = self.next_batch(&group) {
            // A panic must not end this loop, because the group's queue would then wait forever.
            heliograph_tasks::catch_panic("group-batch", self.run_batch(&group, batch)).await;
        }
    }

    /// Takes the next batch, or removes the group's queue if it is empty.
    fn next_batch(&self, group: &EntityId) -> Option<Vec<Waiting>> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(group)?;
        queue.retain(|waiting| !waiting.reply.is_closed());
        if queue.is_empty() {
            queues.remove(group);
            return None;
        }
        let len = batch_len(queue.iter().map(|waiting| &waiting.operation));
        Some(queue.drain(..len).collect())
    }

    async fn run_batch(&self, group: &EntityId, batch: Vec<Waiting>) {
        let (retention, mut parts) = (self.retention(), vec![batch]);
        while let Some(mut batch) = parts.pop() {
            let operations: Vec<_> = batch.iter().map(|waiting| &waiting.operation).collect();
            let body = |txn: &mut Transaction<'_>| {
                apply(txn, &operations, retention).map(|each| Results { each })
            };
            // One client pays for the batch. If possible, it is one whose calls need not wait.
            let accounts = batch.iter().filter_map(|waiting| waiting.account.as_ref());
            let payer = accounts.min_by_key(|account| account.is_backlogged()).cloned();
            let result = self.entities.ensure(group, self.timeout.deadline(), body);
            let result = work::scope(payer, result).await;
            metrics::record_group_batch();
            let results: Vec<_> = match result {
                Ok(Results { each }) => each.into_iter().map(|result| Ok(result?)).collect(),
                // The leader does not say whose quota is full, so halve the batch until only that
                // sender fails. A rejected change never reaches the Raft log.
                Err(ChangeError::Failed(EntityError::NetworkQuotaExceeded)) if batch.len() > 1 => {
                    parts.extend([batch.split_off(batch.len() / 2), batch]);
                    continue;
                }
                // A full disk rejects new rows, which must not keep the members from reading.
                Err(ChangeError::Failed(EntityError::Overloaded))
                    if batch.iter().any(adds_rows) =>
                {
                    let others: Vec<_>;
                    (batch, others) = batch.into_iter().partition(adds_rows);
                    parts.extend((!others.is_empty()).then_some(others));
                    vec![Err(codes::OVERLOADED.into()); batch.len()]
                }
                Err(error) => vec![Err(Problem::from(error)); batch.len()],
            };
            for (waiting, result) in batch.into_iter().zip(results) {
                // The caller may have timed out.
                let _ = waiting.reply.send(result);
            }
        }
    }
}

fn work_of(operation: &Operation) -> Work {
    match &operation.action {
        Action::Send(GroupSend { messages, .. }) => Work {
            rows: messages.len(),
            ..Work::call(messages.iter().map(|message| message.content.len()).sum())
        },
        Action::ShareFile(_) | Action::Acknowledge(_) => Work { rows: 1, ..Work::call(0) },
    }
}

fn adds_rows(waiting: &Waiting) -> bool {
    matches!(waiting.operation.action, Action::Send(_) | Action::ShareFile(_))
}

/// Returns how many of the first operations fit in one transaction. Any one operation fits.
pub(super) fn batch_len<'a>(operations: impl Iterator<Item = &'a Operation>) -> usize {
    let (mut items, mut bytes) = (0, 0);
    let fitting = operations.take_while(|operation| {
        let Work { rows, bytes: size, .. } = work_of(operation);
        (items, bytes) = (items + rows, bytes + size);
        items <= MAX_BATCH_ITEMS && bytes <= MAX_SEND_BYTES
    });
    fitting.count()
}
