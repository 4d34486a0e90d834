//! The stored data of customers' orders for plans.

use heliograph_cluster_api::{
    entities::{EntityId, EntityKind, impl_row},
    storage::NetworkId,
};
use heliograph_mesh_wire::api::OrderStatus;
use serde::{Deserialize, Serialize};

use crate::model::amount::Amount;

/// Type id of order entities. Each such entity (a group of replicated rows) stores one order for a
/// plan. Its key is the order id, which consists of 32 hexadecimal digits and cannot be guessed.
pub(crate) const ORDER_KIND: EntityKind = EntityKind(25);
/// Type id of the one entity that lists the open orders. The cluster regularly asks the billing
/// server for the status of these orders.
pub(super) const OPEN_ORDERS_KIND: EntityKind = EntityKind(26);

/// A stored order for a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OrderRow {
    /// Name of the account that placed the order.
    pub(crate) account: String,
    /// Name of the ordered plan.
    pub(crate) plan: String,
    /// Number of months ordered.
    pub(crate) months: u32,
    /// Total price of the order.
    pub(crate) amount: Amount,
    /// Currency of the price.
    pub(crate) currency: String,
    /// The BTCPay invoice id and checkout URL, once the invoice exists.
    pub(crate) invoice: Option<(String, String)>,
    /// The order's payment status.
    pub(crate) status: OrderStatus,
    /// Whether the customer paid too much and may want a refund.
    pub(crate) is_overpaid: bool,
    /// Whether the order is in the list of open orders, whose status is regularly fetched from the
    /// billing server.
    pub(crate) is_listed: bool,
    /// Creation time in milliseconds since the Unix epoch.
    pub(crate) created_at_ms: u64,
}
impl_row!(OrderRow, Client);

impl OrderRow {
    /// Returns `true` if the order was not paid, and the cluster no longer polls for a payment.
    pub(super) fn is_abandoned(&self) -> bool {
        self.status == OrderStatus::Closed && !self.is_listed
    }
}

/// An internal message that updates the list of open orders, whose payment status the cluster
/// polls. An order sends `true` to add itself to the list, and `false` to remove itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IsOpen(pub(super) bool);
impl_row!(IsOpen, Message);

/// An entry in the list of open orders, with the network that placed the order.
#[derive(Serialize, Deserialize)]
pub(super) struct OpenOrderRow(pub(super) NetworkId);
impl_row!(OpenOrderRow, Client);

/// Returns the entity id of an order, or `None` if `id` is malformed.
pub(crate) fn order_entity(id: &str) -> Option<EntityId> {
    let is_valid = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_valid.then(|| EntityId::new(ORDER_KIND, id).expect("hex digits are a valid entity key"))
}

/// Returns the id of the entity that lists the open orders, whose payment status is polled.
pub(super) fn open_orders_entity() -> EntityId {
    EntityId::new(OPEN_ORDERS_KIND, "all").expect("the constant is a valid entity key")
}
