//! What is kept of orders.

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row};
use serde::{Deserialize, Serialize};

use super::Amount;

/// An order. Its key is its id, 32 hexadecimal digits that nobody guesses.
pub(crate) const ORDER_KIND: EntityKind = EntityKind(25);
/// Those that are looked after; one entity.
pub(super) const OPEN_ORDERS_KIND: EntityKind = EntityKind(26);

/// How far an order is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OrderStatus {
    /// Nobody has paid yet, or it is not certain.
    Open,
    /// It is paid, and its account has the plan.
    Paid,
    /// Its time is over, or its money never came.
    #[serde(rename = "over")]
    Closed,
    /// Somebody has to look at it: it was paid in part, late, or otherwise than was asked.
    #[serde(rename = "odd")]
    NeedsReview,
}

/// The row of an order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OrderRow {
    /// Whose it is.
    pub(crate) account: String,
    /// What they want.
    pub(crate) plan: String,
    /// For so many months.
    pub(crate) months: u32,
    /// What it costs.
    pub(crate) amount: Amount,
    /// In which currency.
    pub(crate) currency: String,
    /// The server's invoice and the page where it is paid, once there is one.
    pub(crate) invoice: Option<(String, String)>,
    /// How far it is.
    pub(crate) status: OrderStatus,
    /// Whether more was paid than asked: somebody may want it back.
    pub(crate) is_overpaid: bool,
    /// Whether it is in the list of those that are looked after.
    pub(crate) is_listed: bool,
    /// When it was made, in milliseconds since the Unix epoch.
    pub(crate) created_at_ms: u64,
}
impl Row for OrderRow {}

/// What an order tells the list: whether somebody has to look after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IsOpen(pub(super) bool);
impl Row for IsOpen {}

/// The order of this id; `None` for what is none.
pub(crate) fn order_entity(id: &str) -> Option<EntityId> {
    let is_valid = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_valid.then(|| EntityId::new(ORDER_KIND, id).expect("digits are a key"))
}

/// Their list.
pub(super) fn open_orders_entity() -> EntityId {
    EntityId::new(OPEN_ORDERS_KIND, "all").expect("a word is a key")
}
