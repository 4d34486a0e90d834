//! Files whose sender named nobody: clients of the published document send chunks, and a message under the same id,
//! before or after. Who gets the message gets the file.
//!
//! What senders of such files send the cluster knows ([`super::unaddressed`]). So that messages of all others cost it nothing,
//! a node tells it of those senders alone that are on its list, and remembers the last messages of others: their sender
//! may be listed a moment later.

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
    store::FileStore,
    unaddressed::{MAX_TRACKED_PER_SENDER, list_senders, sender_key, sender_list_entity},
};

/// Messages that a node remembers, and how long.
const MAX_RECENT_MESSAGES: usize = 16 * 1024;
const RECENT_MESSAGE_TTL: Duration = Duration::from_secs(10 * 60);
/// How long the cluster is told of them, and the pause between two attempts: the first one, and the longest.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// What names a file: the bytes of its id.
pub(super) type FileId = [u8; 16];

/// The id of the file whose chunks a device sends under this name: the same at every node.
pub(super) fn chunked_file_id(
    entities: &Entities,
    sender: &DeviceId,
    upload_id: &MessageId,
) -> Option<FileId> {
    let name = format!("chunks\n{}", upload_id.as_str());
    entities.derive_idempotency_key(sender.as_str(), &name).ok().map(|id| id.0)
}

/// Messages of one sender: the files that they could be about, and for whom they are.
pub(super) type MatchCandidates = VecDeque<(FileId, DeviceId)>;

/// The sender of a message, its id and recipient, and when it came.
type RecentMessage = (DeviceId, (MessageId, DeviceId), Instant);

/// What a node knows of them.
#[derive(Default)]
pub(crate) struct UploadMatcher {
    /// The names of those who are listed.
    tracked_senders: Mutex<HashSet<String>>,
    /// The last messages of all others.
    recent: Mutex<VecDeque<RecentMessage>>,
    pending: Arc<PendingMatches>,
}

/// What the cluster is yet to be told, by sender. Each has one task for it: many messages are no hindrance to each other,
/// and of more than the cluster knows the last ones count.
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
        // Recipients who take nothing now hold up those of no other file, until so many do.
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

/// Tries again until it works, never will, or took too long.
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
                tracing::debug!(code, "who got the message of a file was not told of the file");
                return None;
            }
            Err(_) => tokio::time::sleep(backoff).await,
        }
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

impl UploadMatcher {
    /// A device sends a message: a file under the same id is for the same recipient.
    pub(crate) fn on_message_sent(
        &self,
        store: &FileStore,
        sender: &DeviceId,
        (message_id, recipient): (&MessageId, &DeviceId),
    ) {
        // Whoever is listed meanwhile is found among the recent ones.
        let tracked_senders = self.tracked_senders.lock();
        if !tracked_senders.is_empty() && tracked_senders.contains(&sender_key(sender.as_str())) {
            return self.pending.add(store, sender, (message_id, recipient));
        }
        let mut recent = self.recent.lock();
        if recent.len() == MAX_RECENT_MESSAGES {
            recent.pop_front();
        }
        recent.push_back((sender.clone(), (message_id.clone(), recipient.clone()), Instant::now()));
    }

    /// Looks at the list again.
    pub(crate) async fn refresh_senders(&self, store: &FileStore) {
        let current: HashSet<String> = loop {
            match store.entities.read(&sender_list_entity(), store.deadline(), list_senders).await {
                Ok(names) => break names.into_iter().collect(),
                // Nobody may tell of what was missed.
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
