//! A mailbox that is listened to and has nothing to do: a record in place of an actor, which takes
//! some twenty times as much. The next event starts an actor out of it.

use std::sync::Arc;

use super::{actor::MailboxHost, handle::MailboxHandle};
use crate::{
    ShardHandle,
    machine::{PassivatedDelivery, SubscriptionId},
};

/// How far the deliveries of a subscription are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubscriptionCursor {
    pub(crate) generation: u32,
    pub(crate) delivery_no: u64,
}

/// See the module.
pub(crate) struct PassivatedMailbox {
    pub(crate) shard: ShardHandle,
    pub(crate) host: Arc<dyn MailboxHost>,
    pub(crate) delivery: PassivatedDelivery,
    pub(crate) subscriptions: Box<[(SubscriptionId, SubscriptionCursor)]>,
}

impl PassivatedMailbox {
    /// Has an actor started that goes on with this.
    pub(crate) fn activate(self: Box<Self>, handle: &Arc<MailboxHandle>) {
        let host = Arc::clone(&self.host);
        host.activate(handle, self);
    }
}
