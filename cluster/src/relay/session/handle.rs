//! Implements [`Session`], through which a frontend sends and acknowledges messages for one
//! connection.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, OnceLock, atomic::Ordering},
    task::Poll,
    time::Duration,
};

use heliograph_cluster_api::{Accepted, AckItem, CloseReason, NewMessage, RelayError, Session};
use heliograph_transport::BoxFuture;
use tokio::{sync::Mutex, time::Instant};

use super::{entry::SessionEntry, manager::SessionManager};
use crate::{model::Priority, relay::router::outbound::OrderedSender};

/// The [`Session`] of one connection. Dropping the handle ends the session.
pub(crate) struct SessionHandle {
    entry: Arc<SessionEntry>,
    manager: Arc<SessionManager>,
    outbound: OrderedSender,
    /// Keeps sends in order while their recipients are recorded as contacts.
    contact_lock: OnceLock<Box<Mutex<()>>>,
}

impl SessionHandle {
    pub(crate) fn new(entry: Arc<SessionEntry>, manager: Arc<SessionManager>) -> Self {
        let outbound = OrderedSender::new(entry.id.rotate_right(16) ^ manager.boot_id());
        Self { entry, manager, outbound, contact_lock: OnceLock::new() }
    }

    /// Sends a message. If `auto_approves` is set, first records the recipient as a contact (see
    /// [`crate::relay::devices::contacts`]).
    async fn send_recording_contact(
        &self,
        message: NewMessage,
        auto_approves: bool,
        deadline: Instant,
    ) -> Result<Accepted, RelayError> {
        let guard = self.contact_lock.get_or_init(Box::default).lock().await;
        if auto_approves {
            self.manager.contacts.record(self.manager.router(), &message, deadline).await?;
        }
        let mut send = pin!(self.outbound.send(self.manager.router(), message, deadline));
        // Poll the send once while holding the lock, because the first poll fixes the message's
        // place in the order.
        let first_poll = poll_fn(|cx| Poll::Ready(send.as_mut().poll(cx))).await;
        drop(guard);
        match first_poll {
            Poll::Ready(result) => result,
            Poll::Pending => send.await,
        }
    }
}

impl Session for SessionHandle {
    fn mark_delivered(&self, items: &[(Priority, u64)]) {
        self.entry.on_written(items);
    }

    fn acknowledge(&self, items: &[AckItem]) -> u32 {
        if self.entry.is_revoked.load(Ordering::Relaxed) {
            return 0;
        }
        if let Some(device) = &self.entry.device {
            let context = self.manager.router().context();
            let ids = self.entry.with_state(|state| state.message_ids(items));
            ids.iter().for_each(|id| context.tracer.trace_ack(device, id));
        }
        let (count, has_update) = self.entry.with_state(|state| state.acknowledge(items));
        if has_update {
            self.entry.subscriber.mark_dirty(self.entry.id);
        }
        count
    }

    fn retain(&self, items: &[(Priority, u64)]) {
        let is_revoked = self.entry.is_revoked.load(Ordering::Relaxed);
        if !is_revoked && self.entry.with_state(|state| state.retain(items)) {
            self.entry.subscriber.mark_dirty(self.entry.id);
        }
    }

    fn resume_after(&self, delay: Duration) {
        let entry = Arc::clone(&self.entry);
        self.manager.spawn(async move {
            tokio::time::sleep(delay).await;
            entry.subscriber.detach(entry.id);
        });
    }

    fn send(
        self: Arc<Self>,
        message: NewMessage,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>> {
        Box::pin(async move {
            if self.entry.is_revoked.load(Ordering::Relaxed) {
                return Err(RelayError::Unauthenticated);
            }
            let auto_approves = self.entry.auto_approves_contacts.load(Ordering::Relaxed);
            let trace = self.manager.router().context().tracer.trace_send(&message);
            // Once the contact lock exists, earlier sends may be waiting for it. All later sends
            // must use the lock to stay in order.
            let result = match auto_approves || self.contact_lock.get().is_some() {
                // Box this rarely used future so that it does not enlarge the future of every send.
                true => {
                    Box::pin(self.send_recording_contact(message, auto_approves, deadline)).await
                }
                false => self.outbound.send(self.manager.router(), message, deadline).await,
            };
            if let Some(trace) = trace {
                trace.end_send(&result);
            }
            if result.is_err() && self.outbound.is_over_limit() {
                self.manager.close(&self.entry, CloseReason::TryAgainLater);
            }
            result
        })
    }
}

impl Drop for SessionHandle {
    fn drop(&mut self) {
        self.entry.is_closed.store(true, Ordering::Relaxed);
        self.manager.on_disconnected(&self.entry);
    }
}
