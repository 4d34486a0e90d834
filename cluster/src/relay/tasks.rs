//! The relay's background tasks.

use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// A set of tasks that stop together. Clones share the same set.
#[derive(Clone, Default)]
pub(crate) struct Tasks {
    tracker: TaskTracker,
    shutdown: CancellationToken,
}

impl Tasks {
    /// Spawns a task that is canceled when the node shuts down.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        self.tracker.spawn(async move {
            tokio::select! {
                biased; // Check for shutdown first, so that a stopping node does no more work.
                () = shutdown.cancelled() => {}
                () = task => {}
            }
        });
    }

    /// Cancels all tasks without waiting for them.
    pub(super) fn cancel(&self) {
        self.shutdown.cancel();
    }

    /// Waits until all tasks have ended.
    pub(super) async fn wait(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}
