//! An account's plan grants and quota usage, as stored in its root row.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Length of a billing month. Each account's months start when its plan starts.
pub(crate) const BILLING_MONTH: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// A plan that an account bought or was granted, with its validity period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlanGrant {
    /// Name of the plan.
    pub(crate) plan: String,
    /// Start and end of the grant, in milliseconds since the Unix epoch.
    pub(crate) period_ms: (u64, u64),
}

impl PlanGrant {
    /// Returns `true` if the grant has not expired.
    pub(crate) fn is_active(&self, now_ms: u64) -> bool {
        now_ms < self.period_ms.1
    }
}

/// Quota usage in one billing period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QuotaUsage {
    /// Start of the period, in milliseconds since the Unix epoch. Charged messages use it to
    /// identify the period.
    pub(crate) period_start_ms: u64,
    /// Total time for which the plan was suspended during the period, in milliseconds.
    pub(crate) suspended_ms: u64,
    /// Months added by renewals during the period. Each extends the period and adds one month's
    /// quota.
    pub(crate) extra_months: u32,
    /// Number of messages sent to radios.
    pub(crate) sent: u32,
    /// Number of messages received from radios.
    pub(crate) received: u32,
    /// Number of radios added to the allowlist. It is limited so that swapping radios cannot bypass
    /// the allowlist size.
    pub(crate) nodes_added: u32,
}

impl QuotaUsage {
    /// Returns the end of the billing period, in milliseconds since the Unix epoch.
    pub(crate) fn period_end_ms(&self) -> u64 {
        self.period_start_ms
            + self.suspended_ms
            + BILLING_MONTH.as_millis() as u64 * u64::from(1 + self.extra_months)
    }

    /// Scales a monthly limit to the number of months in this period.
    pub(crate) fn scaled_limit(&self, monthly_limit: u32) -> u32 {
        monthly_limit.saturating_mul(1 + self.extra_months)
    }
}

/// A plan that is suspended while another plan is active.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SuspendedGrant {
    /// The grant at the time of suspension.
    pub(crate) grant: PlanGrant,
    /// The quota usage at the time of suspension.
    pub(crate) usage: QuotaUsage,
    /// Time of suspension, in milliseconds since the Unix epoch.
    pub(crate) suspended_at_ms: u64,
}

impl SuspendedGrant {
    /// Returns the plan's remaining time in milliseconds.
    pub(crate) fn remaining_ms(&self) -> u64 {
        self.grant.period_ms.1.saturating_sub(self.suspended_at_ms)
    }

    /// Returns the grant and its usage, shifted forward by the duration of the suspension.
    pub(crate) fn resume(self, now_ms: u64) -> (PlanGrant, QuotaUsage) {
        let Self { grant: PlanGrant { plan, period_ms: (from, until) }, usage, suspended_at_ms } =
            self;
        let suspended_ms = now_ms.saturating_sub(suspended_at_ms);
        let grant = PlanGrant { plan, period_ms: (from + suspended_ms, until + suspended_ms) };
        (grant, QuotaUsage { suspended_ms: usage.suspended_ms + suspended_ms, ..usage })
    }
}

/// The part of a plan's duration that one order paid for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PaidPeriod {
    /// Id of the order that paid for the period.
    pub(crate) order_id: String,
    /// Name of the plan.
    pub(crate) plan: String,
    /// Start and end of the period, in milliseconds since the plan began.
    pub(crate) period_ms: (u64, u64),
}
