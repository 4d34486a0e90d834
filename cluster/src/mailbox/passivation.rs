//! Saved state of idle mailboxes that still have subscribers.
//!
//! An actor takes about 20 times as much memory as the saved state. The mailbox's next event starts
//! a new actor from that state.

use std::sync::Arc;

use super::{actor::MailboxHost, handle::MailboxHandle};
use crate::{
    ShardHandle,
    machine::{PassivatedDelivery, SubscriptionId},
};

/// A subscription's generation and the number of its last delivery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubscriptionCursor {
    pub(crate) generation: u32,
    pub(crate) delivery_no: u64,
}

/// The saved state of an idle mailbox that has subscribers but no actor.
pub(crate) struct PassivatedMailbox {
    pub(crate) shard: ShardHandle,
    pub(crate) host: Arc<dyn MailboxHost>,
    pub(crate) delivery: PassivatedDelivery,
    pub(crate) subscriptions: Box<[(SubscriptionId, SubscriptionCursor)]>,
}

impl PassivatedMailbox {
    /// Starts an actor that resumes from this saved state.
    pub(crate) fn activate(self: Box<Self>, handle: &Arc<MailboxHandle>) {
        let host = Arc::clone(&self.host);
        host.activate(handle, self);
    }
}
