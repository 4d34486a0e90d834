//! Converts an idle [`DeliveryState`] to and from a compact form.
//!
//! The compact form minimizes the memory used by a mailbox that has subscribers but no traffic.

use std::collections::BTreeMap;

use heliograph_cluster_api::DeliveryWindow;

use super::{
    DeliveryLimits, DeliveryState, OfferedMessages, QueueCursor, Subscription, SubscriptionId,
};
use crate::model::PRIORITY_COUNT;

/// The compact form of an idle connection's subscription, which saves memory. It is used only while
/// the connection has no unacknowledged messages.
#[derive(Clone, Copy, Debug)]
struct PassivatedSubscription {
    id: SubscriptionId,
    connected_ms: u64,
    next_seq: [u64; PRIORITY_COUNT],
    window: DeliveryWindow,
}

/// The [`DeliveryState`] of an idle mailbox, in a form that uses little memory.
#[derive(Clone, Debug)]
pub struct PassivatedDelivery {
    offers_complete_since_ms: u64,
    /// The next sequence number to be assigned, indexed by priority level.
    tails: [u64; PRIORITY_COUNT],
    subscriptions: Box<[PassivatedSubscription]>,
}

impl DeliveryState {
    /// Returns the compact form of the delivery state.
    ///
    /// Returns `None` if there are no subscriptions, or if any message is outstanding.
    pub fn passivate(&self) -> Option<PassivatedDelivery> {
        let is_idle = !self.subscriptions.is_empty()
            && self.offers.is_empty()
            && !self.has_backlog()
            && self.subscriptions.values().all(Subscription::is_idle);
        is_idle.then(|| PassivatedDelivery {
            offers_complete_since_ms: self.offers_complete_since_ms,
            tails: std::array::from_fn(|level| self.queues[level].tail()),
            subscriptions: self
                .subscriptions
                .iter()
                .map(|(id, subscription)| subscription.passivate(*id))
                .collect(),
        })
    }

    /// Restores a delivery state from its compact form.
    pub fn activate(limits: DeliveryLimits, passivated: &PassivatedDelivery) -> Self {
        let subscriptions: BTreeMap<_, _> = passivated
            .subscriptions
            .iter()
            .map(|subscription| (subscription.id, Subscription::activate(subscription)))
            .collect();
        let mut delivery = Self {
            limits,
            offers_complete_since_ms: passivated.offers_complete_since_ms,
            // The newest connection has already received every message, so there is nothing to read
            // from storage. Start each cursor at the next new message.
            queues: passivated.tails.map(QueueCursor::new),
            subscriptions,
            active: None,
            offers: OfferedMessages::new(limits.max_offers),
        };
        delivery.active = delivery.newest();
        delivery
    }
}

impl Subscription {
    fn passivate(&self, id: SubscriptionId) -> PassivatedSubscription {
        let Self { connected_ms, next_seq, window, .. } = *self;
        PassivatedSubscription { id, connected_ms, next_seq, window }
    }

    fn activate(passivated: &PassivatedSubscription) -> Self {
        let PassivatedSubscription { connected_ms, next_seq, window, .. } = *passivated;
        let mut subscription =
            Self::new(connected_ms, window, super::SubscriptionResume::default());
        subscription.next_seq = next_seq;
        subscription
    }
}
