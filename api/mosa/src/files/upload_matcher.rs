//! Finds the recipients of files that were uploaded without one.
//!
//! Standard MOSA clients upload chunks and send a message with the same id, in either order. The
//! message's recipient also receives the file.
//!
//! Messages are recorded in the cluster ([`super::unaddressed`]) only for senders known to upload
//! such files, so other messages cost nothing extra. Each node also buffers recent messages from
//! other senders, which may be listed a moment later.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    mem::take,
    sync::Arc,
    time::Duration,
};

use heliograph_cluster_api::{
    entities::Entities,
    model::{DeviceId, MessageId},
};
use heliograph_server::Problem;
use parking_lot::Mutex;
use tokio::{sync::Notify, task::JoinSet, time::Instant};

use super::{
    rows::FileId,
    store::{FileStore, MatchCandidates},
    unaddressed::{MAX_TRACKED_PER_SENDER, list_senders, sender_key, sender_list_entity},
};

/// Maximum number and age of the recent messages that a node buffers.
const MAX_RECENT_MESSAGES: usize = 16 * 1024;
const RECENT_MESSAGE_TTL: Duration = Duration::from_secs(10 * 60);
/// Total time to retry matching a message with a file, and the initial and maximum backoff.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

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

/// Per-node state for matching sent messages with files that have no recipient.
pub(crate) struct UploadMatcher {
    store: FileStore,
    /// Keys of the senders known to upload files without a recipient.
    tracked_senders: Mutex<HashSet<String>>,
    /// Recent messages from senders that are not tracked yet.
    recent: Mutex<VecDeque<RecentMessage>>,
    pending: Arc<PendingMatches>,
}

/// Messages that still have to be recorded in the cluster, by sender.
///
/// One task per sender records them in batches, which avoids conflicting transactions. A full queue
/// drops its oldest message, as the cluster would.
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
        tokio::spawn(Arc::clone(self).process_sender(store.clone(), sender.clone(), notify));
    }

    async fn process_sender(
        self: Arc<Self>,
        store: FileStore,
        sender: DeviceId,
        notify: Arc<Notify>,
    ) {
        // Use one task per file, up to a limit, so that a recipient with a full mailbox does not
        // delay other files.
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
                tasks.spawn(async move {
                    retry_with_backoff(|| store.assign_recipients(&file, &recipients)).await
                });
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
    let (deadline, mut backoff) = (Instant::now() + RETRY_TIMEOUT, INITIAL_BACKOFF);
    loop {
        match attempt().await {
            Ok(value) => return Some(value),
            Err(problem)
                if problem.retry_after_seconds().is_none() || Instant::now() >= deadline =>
            {
                let code = problem.code().as_str();
                tracing::debug!(code, "failed to assign file to the recipient of its message");
                return None;
            }
            Err(_) => tokio::time::sleep(backoff).await,
        }
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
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
        // Hold the lock until the message is buffered, so that a concurrent `refresh_senders`
        // cannot miss it.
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

    /// Reloads the sender list and processes the buffered messages of newly listed senders.
    pub(crate) async fn refresh_senders(&self) {
        let store = &self.store;
        let current: HashSet<String> = loop {
            match store.entities.read(&sender_list_entity(), store.deadline(), list_senders).await {
                Ok(names) => break names.into_iter().collect(),
                // Keep retrying, because there may be no further change notification for this
                // update.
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
