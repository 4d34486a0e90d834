//! Plans: how much a web user may write, and to whom. Without a table of plans everybody may write to all.

pub(crate) mod grants;
mod member_routes;
pub(crate) mod members;
pub(crate) mod quota;
pub(crate) mod refunds;
pub(crate) mod routes;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{accounts::rows::AccountRow, billing::Amount};

pub(crate) use quota::{PlanGrant, QuotaError, QuotaUsage};

/// What quotas are of: an account's own month, which begins with its plan.
pub(crate) const BILLING_MONTH: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// What accounts of a plan may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Plan {
    /// Its name. The first plan of the table is that of all who have none.
    pub name: String,
    /// Messages to radios in a month; as many as they like when not given.
    #[serde(default)]
    pub messages: Option<u32>,
    /// Messages from radios in a month, the same way.
    #[serde(default)]
    pub answers: Option<u32>,
    /// How many radios they may write to, which they name before; any radio when not given.
    #[serde(default)]
    pub nodes: Option<u32>,
    /// How many others may have a part in it, each with as much: for organisations.
    #[serde(default)]
    pub members: Option<u32>,
    /// Whether programs may write with it: to many radios at once, and told by webhooks what happens.
    #[serde(default)]
    pub api: bool,
    /// What a month costs, such as "4.99", in `mesh.billing.currency`; nobody can buy it when not given.
    #[serde(default)]
    pub price: Option<String>,
}

impl Plan {
    /// What a month costs, where it can be bought.
    pub(crate) fn price(&self) -> Option<Amount> {
        self.price.as_ref()?.parse().ok().filter(|price| *price > Amount(0))
    }
}

/// The operator's table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PlanCatalog(pub(crate) Vec<Plan>);

impl PlanCatalog {
    /// The plan of this name.
    pub(crate) fn by_name(&self, name: &str) -> Option<&Plan> {
        self.0.iter().find(|plan| plan.name == name)
    }

    /// What an account may do now; `None` where there are no plans.
    pub(crate) fn for_account(&self, account: &AccountRow, now_ms: u64) -> Option<&Plan> {
        let grant = account.grant(now_ms);
        grant.and_then(|grant| self.by_name(&grant.plan)).or_else(|| self.0.first())
    }
}
