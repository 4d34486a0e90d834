//! Limits the number of actors that keep running for mailboxes without connections or long polls.
//!
//! Such an actor only saves the cost of starting another one for the device's next REST request.
//! Without a limit, their memory would grow with the number of devices that poll.

use std::sync::Arc;

use heliograph_cache::{TableMetrics, TableSpec};
use parking_lot::Mutex;
use smart_default::SmartDefault;

/// Memory for idle actors, which is enough for about 400 of them per GiB.
pub(crate) const IDLE_ACTORS: TableSpec =
    TableSpec { name: "idle_mailbox_actors", memory_divisor: 512, entry_bytes: 5 * 1024 };

/// Counts the idle mailbox actors of a node.
#[derive(SmartDefault)]
pub(crate) struct IdleBudget {
    used: Mutex<usize>,
    #[default(TableMetrics::new(IDLE_ACTORS.name, IDLE_ACTORS.capacity()))]
    metrics: TableMetrics,
}

impl IdleBudget {
    /// Returns a permit for one idle actor, or `None` if the budget is used up.
    pub(crate) fn try_acquire(self: &Arc<Self>) -> Option<IdlePermit> {
        let mut used = self.used.lock();
        (*used < self.metrics.capacity()).then(|| {
            *used += 1;
            self.metrics.set_len(*used);
            IdlePermit(Arc::clone(self))
        })
    }
}

/// The permission for an idle actor to run until its idle timeout.
pub(crate) struct IdlePermit(Arc<IdleBudget>);

impl Drop for IdlePermit {
    fn drop(&mut self) {
        let mut used = self.0.used.lock();
        *used -= 1;
        self.0.metrics.set_len(*used);
    }
}
