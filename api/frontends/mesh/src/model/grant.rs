//! The plans that an account has, and how much of its quota it has used. Both are stored inside
//! `AccountRow`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Length of a billing month. Each account's months start when its plan starts.
pub(crate) const BILLING_MONTH: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// A plan that an account bought or was granted, with its validity period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlanGrant {
    /// Name of the plan.
    pub(crate) plan: String,
    /// Start and end of the time in which the account has the plan, in milliseconds since the Unix
    /// epoch.
    pub(crate) period_ms: (u64, u64),
}

impl PlanGrant {
    /// Returns `true` if the account's plan is still valid at `now_ms`.
    pub(crate) fn is_active(&self, now_ms: u64) -> bool {
        now_ms < self.period_ms.1
    }
}

/// How much of its plan's quotas an account has used in one billing period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QuotaUsage {
    /// Start of the billing period, in milliseconds since the Unix epoch. A sent message stores
    /// this value, so that a refund goes to the period that was charged.
    pub(crate) period_start_ms: u64,
    /// Total time for which the account's plan was suspended during this billing period, in
    /// milliseconds.
    pub(crate) suspended_ms: u64,
    /// Number of times that the plan was renewed during this billing period. Each renewal extends
    /// the period by one month and adds one month's quota.
    pub(crate) extra_months: u32,
    /// Number of messages sent to radios.
    pub(crate) sent: u32,
    /// Number of messages that the account has opened from radios in this billing period.
    pub(crate) received: u32,
    /// Number of messages from radios that were refunded as undecryptable.
    pub(crate) discarded: u32,
    /// Number of radios that the account added to its allowlist in this billing period. The plan
    /// limits this number as well as the size of the allowlist. Otherwise a user could reach any
    /// number of radios by replacing entries in the allowlist.
    pub(crate) nodes_added: u32,
}

impl QuotaUsage {
    /// Returns the time at which this billing period ends and the quota resets, in milliseconds
    /// since the Unix epoch.
    pub(crate) fn period_end_ms(&self) -> u64 {
        self.period_start_ms
            + self.suspended_ms
            + BILLING_MONTH.as_millis() as u64 * u64::from(1 + self.extra_months)
    }

    /// Returns the quota for the whole billing period: `monthly_limit` multiplied by the number of
    /// months in the period.
    pub(crate) fn scaled_limit(&self, monthly_limit: u32) -> u32 {
        monthly_limit.saturating_mul(1 + self.extra_months)
    }
}

/// A plan that is paused because the account switched to another plan. The paused plan keeps its
/// remaining time and quota, and continues later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SuspendedGrant {
    /// The plan's name and validity period, as they were when the plan was suspended.
    pub(crate) grant: PlanGrant,
    /// How much of its quota the account had used when the plan was suspended.
    pub(crate) usage: QuotaUsage,
    /// Time at which the plan was suspended, in milliseconds since the Unix epoch.
    pub(crate) suspended_at_ms: u64,
}

impl SuspendedGrant {
    /// Returns the plan's remaining time in milliseconds.
    pub(crate) fn remaining_ms(&self) -> u64 {
        self.grant.period_ms.1.saturating_sub(self.suspended_at_ms)
    }

    /// Ends the suspension of the plan, and returns the plan and its quota usage. The plan's dates
    /// move later by the length of the suspension, so the account loses no time.
    pub(crate) fn resume(self, now_ms: u64) -> (PlanGrant, QuotaUsage) {
        let Self { grant: PlanGrant { plan, period_ms: (from, until) }, usage, suspended_at_ms } =
            self;
        let suspended_ms = now_ms.saturating_sub(suspended_at_ms);
        let grant = PlanGrant { plan, period_ms: (from + suspended_ms, until + suspended_ms) };
        (grant, QuotaUsage { suspended_ms: usage.suspended_ms + suspended_ms, ..usage })
    }
}

/// Records which part of a plan's duration one order paid for, so that this time can be removed if
/// the payment is reversed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PaidPeriod {
    /// Id of the order that paid for this part of the plan's duration.
    pub(crate) order_id: String,
    /// Name of the plan that the order paid for.
    pub(crate) plan: String,
    /// Start and end of the paid period. Both values are offsets from the start of the plan, in
    /// milliseconds.
    pub(crate) period_ms: (u64, u64),
}
