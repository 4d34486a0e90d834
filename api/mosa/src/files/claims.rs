//! Files whose sender named nobody: clients of the published document send chunks, and a message under the same id,
//! before or after. Who gets the message gets the file.
//!
//! What senders of such files send the cluster knows ([`super::uploads`]). So that messages of all others cost it nothing,
//! a node tells it of those senders alone that are on its list, and remembers the last messages of others: their sender
//! may be listed a moment later.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    mem::take,
    sync::Arc,
    time::Duration,
};

use heliograph_contracts::{
    entities::Entities,
    model::{DeviceId, MessageId},
};
use heliograph_server::Problem;
use parking_lot::Mutex;
use tokio::{sync::Notify, task::JoinSet, time::Instant};

use super::{
    store::Store,
    uploads::{KNOWN_MAX, name, names, senders},
};

/// Messages that a node remembers, and how long.
const RECENT_MAX: usize = 16 * 1024;
const RECENT_TIME: Duration = Duration::from_secs(10 * 60);
/// How long the cluster is told of them, and the pause between two attempts: the first one, and the longest.
const PATIENCE: Duration = Duration::from_secs(15 * 60);
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// What names a file: the bytes of its id.
pub(super) type Id = [u8; 16];

/// The id of the file whose chunks a device sends under this name: the same at every node.
pub(super) fn chunked(entities: &Entities, sender: &DeviceId, upload_id: &MessageId) -> Option<Id> {
    let name = format!("chunks\n{}", upload_id.as_str());
    entities.named(sender.as_str(), &name).ok().map(|id| id.0)
}

/// Messages of one sender: the files that they could be about, and for whom they are.
pub(super) type Messages = VecDeque<(Id, DeviceId)>;

/// The sender of a message, its id and recipient, and when it came.
type Recent = (DeviceId, (MessageId, DeviceId), Instant);

/// What a node knows of them.
#[derive(Default)]
pub(crate) struct Claims {
    /// The names of those who are listed.
    listed: Mutex<HashSet<String>>,
    /// The last messages of all others.
    recent: Mutex<VecDeque<Recent>>,
    untold: Arc<Untold>,
}

/// What the cluster is yet to be told, by sender. Each has one task for it: many messages are no hindrance to each other,
/// and of more than the cluster knows the last ones count.
#[derive(Default)]
struct Untold(Mutex<BTreeMap<DeviceId, (Messages, Arc<Notify>)>>);

impl Untold {
    fn add(
        self: &Arc<Self>,
        store: &Store,
        sender: &DeviceId,
        (message_id, recipient): (&MessageId, &DeviceId),
    ) {
        let Some(file) = chunked(&store.entities, sender, message_id) else { return };
        let message = (file, recipient.clone());
        let mut untold = self.0.lock();
        if let Some((others, news)) = untold.get_mut(sender) {
            if others.len() == KNOWN_MAX {
                others.pop_front();
            }
            others.push_back(message);
            news.notify_one();
            return;
        }
        let news = Arc::<Notify>::default();
        untold.insert(sender.clone(), ([message].into(), Arc::clone(&news)));
        tokio::spawn(Arc::clone(self).tell(store.clone(), sender.clone(), news));
    }

    async fn tell(self: Arc<Self>, store: Store, sender: DeviceId, news: Arc<Notify>) {
        // Recipients who take nothing now hold up those of no other file, until so many do.
        let mut files = JoinSet::new();
        loop {
            while files.try_join_next().is_some() {}
            let messages = {
                let mut untold = self.0.lock();
                let messages = untold.get_mut(&sender).map(|(messages, _)| take(messages));
                let messages = messages.unwrap_or_default();
                if messages.is_empty() && files.is_empty() {
                    untold.remove(&sender);
                    return;
                }
                messages
            };
            if messages.is_empty() {
                tokio::select! {
                    () = news.notified() => {}
                    _ = files.join_next() => {}
                }
                continue;
            }
            let sought = insist(|| store.sent(&sender, &messages)).await;
            for (file, recipients) in sought.unwrap_or_default() {
                if files.len() >= KNOWN_MAX {
                    files.join_next().await;
                }
                let store = store.clone();
                files.spawn(async move { insist(|| store.address(&file, &recipients)).await });
            }
        }
    }
}

/// Tries again until it works, never will, or took too long.
async fn insist<T, F>(attempt: impl Fn() -> F) -> Option<T>
where
    F: Future<Output = Result<T, Problem>>,
{
    let (end, mut pause) = (Instant::now() + PATIENCE, PAUSE);
    loop {
        match attempt().await {
            Ok(done) => return Some(done),
            Err(problem) if problem.retry_after_seconds().is_none() || Instant::now() >= end => {
                let code = problem.code().as_str();
                tracing::debug!(code, "who got the message of a file was not told of the file");
                return None;
            }
            Err(_) => tokio::time::sleep(pause).await,
        }
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

impl Claims {
    /// A device sends a message: a file under the same id is for the same recipient.
    pub(crate) fn note(
        &self,
        store: &Store,
        sender: &DeviceId,
        (message_id, recipient): (&MessageId, &DeviceId),
    ) {
        // Whoever is listed meanwhile is found among the recent ones.
        let listed = self.listed.lock();
        if !listed.is_empty() && listed.contains(&name(sender.as_str())) {
            return self.untold.add(store, sender, (message_id, recipient));
        }
        let mut recent = self.recent.lock();
        if recent.len() == RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back((sender.clone(), (message_id.clone(), recipient.clone()), Instant::now()));
    }

    /// Looks at the list again.
    pub(crate) async fn look(&self, store: &Store) {
        let now: HashSet<String> = loop {
            match store.entities.read(&senders(), store.deadline(), names).await {
                Ok(names) => break names.into_iter().collect(),
                // Nobody may tell of what was missed.
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        };
        let mut listed = self.listed.lock();
        let new: HashSet<_> = now.difference(&listed).collect();
        if !new.is_empty() {
            let recent = self.recent.lock();
            let last = recent.iter().filter(|(.., at)| at.elapsed() < RECENT_TIME);
            let is_new = |sender: &DeviceId| new.contains(&name(sender.as_str()));
            for (sender, (message_id, recipient), _) in last.filter(|(sender, ..)| is_new(sender)) {
                self.untold.add(store, sender, (message_id, recipient));
            }
        }
        *listed = now;
    }
}
