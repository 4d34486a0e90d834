//! Finds the recipients of files that were uploaded without a recipient.
//!
//! A standard MOSA client uploads a file's chunks and sends a message with the same id, in either
//! order. The message's recipient also receives the file.
//!
//! To match files with messages, the cluster records sent messages (see [`super::unaddressed`]). It
//! does so only for senders that are known to upload files without a recipient, so all other
//! messages cost nothing extra. Any other sender may start its first such upload a moment later.
//! Each node therefore keeps the recent messages of those senders in memory.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    mem::take,
    sync::Arc,
    time::Duration,
};

use backon::{ExponentialBuilder, Retryable as _};
use heliograph_cluster_api::{
    entities::Entities,
    model::{DeviceId, MessageId},
};
use heliograph_server::{Problem, cpu};
use heliograph_tasks::catch_panic;
use parking_lot::Mutex;
use tokio::{sync::Notify, task::JoinSet, time::Instant};

use super::{
    chunk_store::{FileStore, MatchCandidates},
    rows::FileId,
    unaddressed::{MAX_TRACKED_PER_SENDER, list_senders, sender_key, sender_list_entity},
};

/// Maximum number and age of the recent messages that a node buffers.
const MAX_RECENT_MESSAGES: usize = 16 * 1024;
const RECENT_MESSAGE_TTL: Duration = Duration::from_secs(10 * 60);
/// Total time for which the node retries adding a recipient to a file that was uploaded without
/// one.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Delay after the first failed request to the cluster. The delay doubles up to 1 minute.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(INITIAL_BACKOFF)
    .with_max_delay(Duration::from_secs(60))
    .without_max_times();

/// Derives the id of a chunked file from its sender and upload id. All nodes derive the same id.
pub(super) fn chunked_file_id(
    entities: &Entities,
    sender: &DeviceId,
    upload_id: &MessageId,
) -> Option<FileId> {
    let name = format!("chunks\n{}", upload_id.as_str());
    entities.derive_idempotency_key(sender.as_str(), &name).ok().map(|id| id.0)
}

/// A buffered message: its sender, its id and recipient, and its arrival time.
type RecentMessage = (DeviceId, (MessageId, DeviceId), Instant);

/// Finds the recipient of each file that was uploaded without a recipient. The file goes to the
/// device to which the sender sent a message with the same id. Each node has one instance.
pub(crate) struct UploadMatcher {
    store: FileStore,
    /// Hashed ids of the devices that are known to upload files without naming a recipient.
    tracked_senders: Mutex<HashSet<String>>,
    /// Recent messages from devices that are not in `tracked_senders`, kept in case such a device
    /// uploads a file with the same id.
    recent: Mutex<VecDeque<RecentMessage>>,
    pending: Arc<PendingMatches>,
}

/// Sent messages, grouped by sender, that are waiting to be recorded in the cluster so that they
/// can be matched with uploaded files.
///
/// One task per sender records the messages in batches, which avoids conflicting transactions. If a
/// sender's queue is full, its oldest message is dropped. The cluster would drop that message too.
#[derive(Default)]
struct PendingMatches(Mutex<BTreeMap<DeviceId, (MatchCandidates, Arc<Notify>)>>);

impl PendingMatches {
    fn add(
        self: &Arc<Self>,
        store: &FileStore,
        sender: &DeviceId,
        (message_id, recipient): (&MessageId, &DeviceId),
    ) {
        let Some(file) = chunked_file_id(&store.entities, sender, message_id) else { return };
        let message = (file, recipient.clone());
        let mut pending = self.0.lock();
        if let Some((queue, notify)) = pending.get_mut(sender) {
            if queue.len() == MAX_TRACKED_PER_SENDER {
                queue.pop_front();
            }
            queue.push_back(message);
            notify.notify_one();
            return;
        }
        let notify = Arc::<Notify>::default();
        pending.insert(sender.clone(), ([message].into(), Arc::clone(&notify)));
        let (this, sender) = (Arc::clone(self), sender.clone());
        let matching = Arc::clone(self).process_sender(store.clone(), sender.clone(), notify);
        store.tasks.spawn("match-uploads", async move {
            if catch_panic("match-uploads", matching).await.is_none() {
                // Remove the sender's queue, so that the sender's next message starts a new task.
                this.0.lock().remove(&sender);
            }
        });
    }

    async fn process_sender(
        self: Arc<Self>,
        store: FileStore,
        sender: DeviceId,
        notify: Arc<Notify>,
    ) {
        // Add the recipients of each file in a separate task, up to a limit. A recipient with a
        // full mailbox then does not delay the sender's other files.
        let mut tasks = JoinSet::new();
        loop {
            while tasks.try_join_next().is_some() {}
            let messages = {
                let mut pending = self.0.lock();
                let messages = pending.get_mut(&sender).map(|(messages, _)| take(messages));
                let messages = messages.unwrap_or_default();
                if messages.is_empty() && tasks.is_empty() {
                    pending.remove(&sender);
                    return;
                }
                messages
            };
            if messages.is_empty() {
                tokio::select! {
                    () = notify.notified() => {}
                    _ = tasks.join_next() => {}
                }
                continue;
            }
            let matches = retry_with_backoff(|| store.match_messages(&sender, &messages)).await;
            for (file, recipients) in matches.unwrap_or_default() {
                if tasks.len() >= MAX_TRACKED_PER_SENDER {
                    tasks.join_next().await;
                }
                let store = store.clone();
                tasks.spawn(cpu::inherit(catch_panic("assign-recipients", async move {
                    retry_with_backoff(|| store.assign_recipients(&file, &recipients)).await
                })));
            }
        }
    }
}

/// Retries with exponential backoff. Returns `None` after a permanent error or after
/// `RETRY_TIMEOUT`.
async fn retry_with_backoff<T, F>(attempt: impl Fn() -> F) -> Option<T>
where
    F: Future<Output = Result<T, Problem>>,
{
    let deadline = Instant::now() + RETRY_TIMEOUT;
    let is_retryable =
        |problem: &Problem| problem.retry_after_seconds().is_some() && Instant::now() < deadline;
    let result = attempt.retry(BACKOFF).when(is_retryable).await;
    result
        .inspect_err(|problem| {
            let code = problem.code().as_str();
            tracing::debug!(
                code,
                "failed to add a message's recipient to the uploaded file with the same id"
            );
        })
        .ok()
}

impl UploadMatcher {
    pub(crate) fn new(store: FileStore) -> Self {
        Self {
            store,
            tracked_senders: Mutex::default(),
            recent: Mutex::default(),
            pending: Arc::default(),
        }
    }

    /// Records a sent message, so that a file uploaded with the same id goes to the same recipient.
    pub(crate) fn on_message_sent(
        &self,
        sender: &DeviceId,
        (message_id, recipient): (&MessageId, &DeviceId),
    ) {
        // Hold the `tracked_senders` lock until the message has been added to `recent`. Otherwise,
        // a concurrent `refresh_senders` could start tracking this sender in between, and the
        // message would never be matched with a file.
        let tracked_senders = self.tracked_senders.lock();
        if !tracked_senders.is_empty() && tracked_senders.contains(&sender_key(sender.as_str())) {
            return self.pending.add(&self.store, sender, (message_id, recipient));
        }
        let mut recent = self.recent.lock();
        if recent.len() == MAX_RECENT_MESSAGES {
            recent.pop_front();
        }
        recent.push_back((sender.clone(), (message_id.clone(), recipient.clone()), Instant::now()));
    }

    /// Reloads the list of devices that upload files without naming a recipient. For each device
    /// that is new in the list, matches the device's recent messages with its uploaded files.
    pub(crate) async fn refresh_senders(&self) {
        let store = &self.store;
        let current: HashSet<String> = loop {
            match store.entities.read(&sender_list_entity(), store.deadline(), list_senders).await {
                Ok(names) => break names.into_iter().collect(),
                // Retry until the list of senders has been read. This function is not called again
                // until the list changes, so without retries the node could keep an outdated list.
                Err(_) => tokio::time::sleep(INITIAL_BACKOFF).await,
            }
        };
        let mut tracked_senders = self.tracked_senders.lock();
        let added: HashSet<_> = current.difference(&tracked_senders).collect();
        if !added.is_empty() {
            let recent = self.recent.lock();
            let unexpired =
                recent.iter().filter(|(.., sent_at)| sent_at.elapsed() < RECENT_MESSAGE_TTL);
            let is_new = |sender: &DeviceId| added.contains(&sender_key(sender.as_str()));
            for (sender, (message_id, recipient), _) in
                unexpired.filter(|(sender, ..)| is_new(sender))
            {
                self.pending.add(store, sender, (message_id, recipient));
            }
        }
        *tracked_senders = current;
    }
}
