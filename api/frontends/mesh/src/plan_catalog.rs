//! The plans that the operator has configured.

use heliograph_mesh_wire::api::PlanInfo;
use serde::{Deserialize, Serialize};

use crate::model::{account::AccountRow, amount::Amount};

/// The quotas, features and price of a plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Plan {
    /// Name of the plan. The first configured plan is the default for accounts without one.
    pub name: String,
    /// Maximum messages to radios per month. Unlimited if not set.
    #[serde(default)]
    pub messages: Option<u32>,
    /// Maximum messages from radios that an account can open per month. Further messages are stored
    /// but locked. Messages from linked radios are free. Unlimited if not set.
    #[serde(default)]
    pub answers: Option<u32>,
    /// Maximum number of radios that an account on this plan can choose as recipients, up to 200.
    /// If not set, the account can send to any radio.
    #[serde(default)]
    pub nodes: Option<u32>,
    /// Maximum number of member accounts that a subscriber, such as an organization, can add to its
    /// plan. Each member gets the plan's full quota.
    #[serde(default)]
    pub members: Option<u32>,
    /// Whether the plan includes bulk sending and webhooks.
    #[serde(default)]
    pub api: bool,
    /// Monthly price in `mesh.billing.currency`, such as "4.99". If not set, the plan cannot be
    /// bought.
    #[serde(default)]
    pub price: Option<String>,
}

impl Plan {
    /// Returns the plan's price per month, or `None` if the plan cannot be bought.
    pub(crate) fn price(&self) -> Option<Amount> {
        self.price.as_ref()?.parse().ok().filter(|price| *price > Amount(0))
    }
}

impl From<&Plan> for PlanInfo {
    fn from(plan: &Plan) -> Self {
        let Plan { messages, answers, nodes, members, api, .. } = *plan;
        let price = plan.price().map(|price| price.to_string());
        Self { name: plan.name.clone(), messages, answers, nodes, members, api, price }
    }
}

/// The plans that the operator has configured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PlanCatalog(pub(crate) Vec<Plan>);

impl PlanCatalog {
    /// Returns the plan named `name`.
    pub(crate) fn by_name(&self, name: &str) -> Option<&Plan> {
        self.0.iter().find(|plan| plan.name == name)
    }

    /// Returns the account's current plan, or `None` if no plans are configured.
    pub(crate) fn for_account(&self, account: &AccountRow, now_ms: u64) -> Option<&Plan> {
        let grant = account.active_grant(now_ms);
        grant.and_then(|grant| self.by_name(&grant.plan)).or_else(|| self.0.first())
    }
}
