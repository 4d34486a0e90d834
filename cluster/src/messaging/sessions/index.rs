//! Finds this node's sessions by id or by mailbox, and closes them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use heliograph_cluster_api::{CloseReason, Push};
use parking_lot::{Mutex, RwLock};

use super::shard_sessions::SessionEntry;
use crate::{model::MailboxKey, telemetry::metrics};

/// Maximum number of close notifications that wait for space in their connection's queue.
const MAX_PENDING_CLOSES: usize = 65_536;

#[derive(Default)]
struct Entries {
    by_id: BTreeMap<u64, Arc<SessionEntry>>,
    /// Session ids by mailbox. The set is flat because most mailboxes have only one connection.
    by_mailbox: BTreeSet<(MailboxKey, u64)>,
}

/// The open sessions of this node.
#[derive(Default)]
pub(crate) struct SessionIndex {
    entries: RwLock<Entries>,
    /// Closed sessions whose connection has not been told to close yet, because the connection's
    /// queue was full.
    pending_closes: Mutex<Vec<(Arc<SessionEntry>, CloseReason)>>,
}

impl SessionIndex {
    /// Returns the number of open sessions.
    pub(crate) fn count(&self) -> usize {
        self.entries.read().by_id.len()
    }

    pub(super) fn register(&self, entry: &Arc<SessionEntry>) {
        let mut index = self.entries.write();
        index.by_mailbox.insert((entry.mailbox, entry.id));
        index.by_id.insert(entry.id, Arc::clone(entry));
        ::metrics::gauge!(metrics::SESSIONS).set(index.by_id.len() as f64);
    }

    pub(super) fn unregister(&self, entry: &SessionEntry) {
        let mut index = self.entries.write();
        if index.by_id.remove(&entry.id).is_none() {
            return;
        }
        index.by_mailbox.remove(&(entry.mailbox, entry.id));
        ::metrics::gauge!(metrics::SESSIONS).set(index.by_id.len() as f64);
    }

    pub(super) fn get(&self, session_id: u64) -> Option<Arc<SessionEntry>> {
        self.entries.read().by_id.get(&session_id).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<SessionEntry>> {
        self.entries.read().by_id.values().cloned().collect()
    }

    pub(super) fn sessions_for_mailbox(&self, mailbox: &MailboxKey) -> Vec<Arc<SessionEntry>> {
        let index = self.entries.read();
        let ids = index.by_mailbox.range((*mailbox, 0)..=(*mailbox, u64::MAX));
        ids.filter_map(|(_, session_id)| index.by_id.get(session_id).cloned()).collect()
    }

    /// Ends a client's session, and asks its connection to close for the given `reason`.
    pub(super) fn close(&self, entry: &Arc<SessionEntry>, reason: CloseReason) {
        if reason == CloseReason::KeyRevoked {
            entry.is_revoked.store(true, Ordering::Relaxed);
        }
        if entry.is_closed.swap(true, Ordering::Relaxed) {
            return;
        }
        self.unregister(entry);
        entry.leave_shard();
        if entry.sink.push(Push::Close(reason)).is_err() {
            // The connection's queue is full, so it cannot be told to close now. Remember the
            // session and try again later.
            let mut pending_closes = self.pending_closes.lock();
            if pending_closes.len() < MAX_PENDING_CLOSES {
                pending_closes.push((Arc::clone(entry), reason));
            }
        }
    }

    /// Closes all sessions with the given reason.
    pub(crate) fn close_all(&self, reason: CloseReason) {
        for entry in self.all() {
            self.close(&entry, reason);
        }
    }

    pub(super) fn retry_closes(&self) {
        let pending_closes = std::mem::take(&mut *self.pending_closes.lock());
        let mut remaining = Vec::new();
        for (entry, reason) in pending_closes {
            // If `entry` is the only remaining reference to the session, the connection has already
            // closed and needs no close notification.
            let is_disconnected = Arc::strong_count(&entry) == 1;
            if !is_disconnected && entry.sink.push(Push::Close(reason)).is_err() {
                remaining.push((entry, reason));
            }
        }
        self.pending_closes.lock().append(&mut remaining);
    }

    /// Pushes a frame of live data, such as call audio, to a device's connections on this node.
    /// Returns `true` if the device has any connections here.
    pub(crate) fn push_ephemeral(&self, mailbox: &MailboxKey, payload: &Bytes) -> bool {
        let entries = self.sessions_for_mailbox(mailbox);
        for entry in &entries {
            if entry.sink.push(Push::Ephemeral(payload.clone())).is_err() {
                ::metrics::counter!(metrics::EPHEMERAL_DROPPED_TOTAL).increment(1);
            }
        }
        !entries.is_empty()
    }
}
