//! A connection's side of its mailbox, and what it sends.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, OnceLock, atomic::Ordering},
    task::Poll,
    time::Duration,
};

use heliograph_contracts::{Accepted, AckItem, CloseReason, Outgoing, RelayError, Session};
use heliograph_transport::BoxFuture;
use tokio::{sync::Mutex, time::Instant};

use super::{outbound::Outbound, session_entry::SessionEntry, sessions::Sessions};
use crate::model::Priority;

/// See the module.
pub(super) struct LiveSession {
    entry: Arc<SessionEntry>,
    owner: Arc<Sessions>,
    outbound: Outbound,
    /// Keeps messages in order while their recipients are noted.
    noting: OnceLock<Box<Mutex<()>>>,
}

impl LiveSession {
    pub(super) fn new(entry: Arc<SessionEntry>, owner: Arc<Sessions>) -> Self {
        let outbound = Outbound::new(entry.number.rotate_right(16) ^ owner.boot());
        Self { entry, owner, outbound, noting: OnceLock::new() }
    }

    /// Stores a message after its recipient was noted, if that `notes`: see [`super::contacts`].
    async fn send_noted(
        &self,
        message: Outgoing,
        notes: bool,
        deadline: Instant,
    ) -> Result<Accepted, RelayError> {
        let turn = self.noting.get_or_init(Box::default).lock().await;
        if notes {
            self.owner.noted.note(self.owner.router(), &message, deadline).await?;
        }
        let mut sending = pin!(self.outbound.send(self.owner.router(), message, deadline));
        // Its place is taken when it is first polled.
        let first = poll_fn(|cx| Poll::Ready(sending.as_mut().poll(cx))).await;
        drop(turn);
        match first {
            Poll::Ready(result) => result,
            Poll::Pending => sending.await,
        }
    }
}

impl Session for LiveSession {
    fn written(&self, items: &[(Priority, u64)]) {
        self.entry.written(items);
    }

    fn acknowledge(&self, items: &[AckItem]) -> u32 {
        if self.entry.is_revoked.load(Ordering::Relaxed) {
            return 0;
        }
        if let Some(device) = &self.entry.device {
            let context = self.owner.router().context();
            let names = self.entry.with(|core| core.names(items));
            names.iter().for_each(|id| context.acknowledged(device, id));
        }
        let (count, has_news) = self.entry.with(|core| core.acknowledge(items));
        if has_news {
            self.entry.link.mark_dirty(self.entry.number);
        }
        count
    }

    fn retain(&self, items: &[(Priority, u64)]) {
        let is_revoked = self.entry.is_revoked.load(Ordering::Relaxed);
        if !is_revoked && self.entry.with(|core| core.retain(items)) {
            self.entry.link.mark_dirty(self.entry.number);
        }
    }

    fn go_on(&self, pause: Duration) {
        let entry = Arc::clone(&self.entry);
        self.owner.spawn(async move {
            tokio::time::sleep(pause).await;
            entry.link.detach(entry.number);
        });
    }

    fn send(
        self: Arc<Self>,
        message: Outgoing,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>> {
        Box::pin(async move {
            if self.entry.is_revoked.load(Ordering::Relaxed) {
                return Err(RelayError::Unauthenticated);
            }
            let notes = self.entry.notes_contacts.load(Ordering::Relaxed);
            let sending = self.owner.router().context().sending(&message);
            // Once some were noted, others may wait for that: the next one comes behind them.
            let result = match notes || self.noting.get().is_some() {
                // Boxed: what few connections need shall not make all their messages larger.
                true => Box::pin(self.send_noted(message, notes, deadline)).await,
                false => self.outbound.send(self.owner.router(), message, deadline).await,
            };
            if let Some(sending) = sending {
                sending.answered(&result);
            }
            if result.is_err() && self.outbound.is_overrun() {
                self.owner.close(&self.entry, CloseReason::TryAgainLater);
            }
            result
        })
    }
}

impl Drop for LiveSession {
    fn drop(&mut self) {
        self.entry.is_closed.store(true, Ordering::Relaxed);
        self.owner.end(&self.entry);
    }
}
