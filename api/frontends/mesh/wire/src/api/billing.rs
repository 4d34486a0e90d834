//! Plans, their members, and orders.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::NodeNum;

/// A plan's monthly limits and price.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Plan)]
pub struct PlanInfo {
    /// The name of the plan.
    #[schema(example = "plus")]
    pub name: String,
    /// Maximum number of messages to radios per month, or null if unlimited.
    #[schema(required, example = 50)]
    pub messages: Option<u32>,
    /// Maximum number of messages from radios per month, or null if unlimited.
    #[schema(required)]
    pub answers: Option<u32>,
    /// Maximum size of the account's allowlist, or null if the account can send to any radio.
    #[schema(required)]
    pub nodes: Option<u32>,
    /// Maximum number of other accounts that can share the plan, or null if it cannot be shared.
    #[schema(required)]
    pub members: Option<u32>,
    /// Whether the plan includes bulk sending and webhooks.
    pub api: bool,
    /// The price per month, or null if the plan cannot be bought.
    #[schema(required, example = "4.99")]
    pub price: Option<String>,
}

/// The available plans.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlanList {
    /// The plans. The list is empty if sending does not require a plan.
    pub plans: Vec<PlanInfo>,
    /// The currency of the prices, or null if billing is not enabled.
    #[schema(required, example = "USD")]
    pub currency: Option<String>,
}

/// An account that shares another account's plan.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlanMember {
    /// The account id that the web app displays, such as `!a1b2c3d4`.
    #[schema(format = "account-id")]
    pub account: String,
}

/// The account that may share its plan with the caller.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlanOwner {
    /// The owner's account id, such as `!a1b2c3d4`, or `null` for no owner.
    #[schema(format = "account-id")]
    pub account: Option<String>,
}

/// The other accounts that share an account's plan.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlanMemberList {
    /// The account ids with which the members were added.
    #[schema(example = json!(["!a1b2c3d4"]))]
    pub members: Vec<String>,
}

/// An account's plan and remaining quota.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlanSubscription {
    /// The current plan, or null if the server has no plans.
    #[schema(required)]
    pub plan: Option<PlanInfo>,
    /// When the plan expires, in Unix seconds. Null for the default plan.
    #[schema(required)]
    pub until: Option<u64>,
    /// Number of messages that the account can still send, or null if unlimited.
    #[schema(required, example = 47)]
    pub messages_left: Option<u32>,
    /// Number of messages that the account can still receive, or null if unlimited.
    #[schema(required)]
    pub answers_left: Option<u32>,
    /// When the quota resets, in Unix seconds.
    pub month_ends: u64,
    /// Plans that are paused until the current plan ends, in the order in which they will resume.
    #[serde(rename = "resting")]
    pub suspended_plans: Vec<SuspendedPlan>,
    /// Number of webhooks that were disabled because they kept failing.
    #[serde(rename = "webhooks_off")]
    pub disabled_webhooks: usize,
    /// The account's allowlist of radios.
    pub nodes: Vec<NodeNum>,
    /// The allowlist of the account that shares its plan with this account. The account can send to
    /// these radios too.
    #[serde(default)]
    pub shared_nodes: Vec<NodeNum>,
    /// The radios in `nodes` and `shared_nodes` that have confirmed the account's link. The account
    /// may receive none of the unaddressed texts of the other radios.
    #[serde(default)]
    pub confirmed_nodes: Vec<NodeNum>,
}

/// A plan that is paused because the account switched to another plan.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct SuspendedPlan {
    /// The name of the plan.
    pub plan: String,
    /// The plan's remaining time, in seconds.
    pub seconds: u64,
}

/// A request to buy a plan.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct OrderRequest {
    /// The name of a plan that has a price.
    #[schema(example = "plus")]
    pub plan: String,
    /// Number of months to buy. A month is 30 days.
    #[serde(default = "default_months")]
    #[schema(minimum = 1, maximum = 120, default = 1)]
    pub months: u32,
}

pub(super) fn default_months() -> u32 {
    1
}

/// A new order.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct CreatedOrder {
    /// The id of the order.
    pub order_id: String,
    /// The URL of the payment page.
    #[schema(example = "https://pay.example.org/i/8xWq3")]
    pub checkout: String,
    /// The total price.
    #[schema(example = "14.97")]
    pub amount: String,
    /// The currency of the price.
    #[schema(example = "USD")]
    pub currency: String,
}

/// The fields of an order that both the customer and the operator see.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct OrderSummary {
    /// The id of the order, which also appears on the invoice.
    pub order_id: String,
    /// The name of the ordered plan.
    #[schema(example = "plus")]
    pub plan: String,
    /// Number of months ordered.
    pub months: u32,
    /// The total price.
    #[schema(example = "14.97")]
    pub amount: String,
    /// The currency of the price.
    #[schema(example = "USD")]
    pub currency: String,
    /// The payment status.
    pub state: OrderStatus,
}

/// An order, as its customer sees it.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Order {
    /// The plan, price and status.
    #[serde(flatten)]
    pub summary: OrderSummary,
    /// The URL of the payment page, or null if the order has no invoice yet.
    #[schema(required)]
    pub checkout: Option<String>,
    /// When the order was placed, in Unix seconds.
    #[serde(default)]
    pub created: u64,
    /// Whether the customer has canceled the order. Its state is then `over`, unless a payment
    /// arrives.
    #[serde(default)]
    pub is_canceled: bool,
    /// Whether the state may be outdated, because this request should have asked the billing server
    /// for payments, but could not.
    #[serde(default)]
    pub check_failed: bool,
}

/// The orders of an account.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct AccountOrders {
    /// The orders, newest first.
    pub orders: Vec<Order>,
}

/// The payment status of an order: `open` (not paid yet), `paid`, `over` (ended without a payment)
/// or `odd` (an operator must review the payment).
// The relay also stores this enum, so its serialized names must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OrderStatus {
    /// The customer has not paid yet, or the payment is not confirmed yet.
    Open,
    /// The order is paid, and the ordered plan was granted to the account.
    Paid,
    /// The order ended without a payment: it expired, or the operator or the customer canceled
    /// it.
    #[serde(rename = "over")]
    Closed,
    /// The payment was partial, late, unconfirmed or wrong. An operator must review it.
    #[serde(rename = "odd")]
    NeedsReview,
}
