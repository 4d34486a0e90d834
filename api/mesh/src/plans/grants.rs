//! How plans follow one another: what was paid for is there to be used.
//!
//! Whoever pays for the plan that they have has it for longer, and the first month's worth of messages at once, beside what
//! is left. Another plan begins at once; the one before rests meanwhile, and goes on as it was.

use heliograph_contracts::entities::{Rows, Stop};
use serde::{Deserialize, Serialize};

use super::{Granted, MONTH, Spent, members, rules::month};
use crate::{accounts::rows::Account, messages::Told};

/// The timer that rings when the account's plan is over and another one rests.
pub(crate) const PLAN: &str = "plan";

/// A plan that another one has taken the place of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Resting {
    /// As it was then.
    pub(crate) granted: Granted,
    /// What was spent of it.
    pub(super) spent: Spent,
    /// Since when it rests, in milliseconds since the Unix epoch.
    since_ms: u64,
}

impl Resting {
    /// How much of it is left, in milliseconds.
    pub(crate) fn left_ms(&self) -> u64 {
        self.granted.time_ms.1.saturating_sub(self.since_ms)
    }

    /// The same plan and month, later.
    fn go_on(self, now_ms: u64) -> (Granted, Spent) {
        let Self { granted: Granted { plan, time_ms: (from, until) }, spent, since_ms } = self;
        let rested = now_ms.saturating_sub(since_ms);
        let granted = Granted { plan, time_ms: (from + rested, until + rested) };
        (granted, Spent { rested_ms: spent.rested_ms + rested, ..spent })
    }
}

/// Months of a plan that an order has paid for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Paid {
    /// The order's id.
    order: String,
    plan: String,
    /// From when until when, in milliseconds since the plan began.
    time_ms: (u64, u64),
}

/// Gives an account a plan for so many months.
pub(crate) fn grant(rows: &mut Rows<'_>, plan: &str, months: u32) -> Result<Granted, Stop> {
    let mut account: Account = rows.get("")?.unwrap_or_default();
    let now = rows.now()?;
    let spent = month(&account, now);
    let own = account.granted.take().filter(|own| own.counts(now));
    let is_renewed = own.as_ref().is_some_and(|own| own.plan == plan);
    let known = if is_renewed {
        own.map(|own| (own, spent))
    } else {
        account.resting.extend(own.map(|granted| Resting { granted, spent, since_ms: now }));
        let at = account.resting.iter().position(|resting| resting.granted.plan == plan);
        at.map(|at| account.resting.remove(at).go_on(now))
    };
    let (mut granted, spent) = match known {
        Some((granted, spent)) => (granted, Spent { more: spent.more + 1, ..spent }),
        None => {
            // A plan bought during an unconfirmed clock jump must not shrink when it is confirmed.
            let granted = Granted { plan: plan.to_owned(), time_ms: (now, rows.latest_date()?) };
            (granted, Spent { since_ms: now, ..Spent::default() })
        }
    };
    let (from, until) = granted.time_ms;
    // What is over nobody takes back.
    account.paid.retain(|it| it.plan != plan || (now + 1..=until).contains(&(from + it.time_ms.1)));
    granted.time_ms.1 += time_ms(months);
    members::follow(rows, is_renewed.then_some(&granted))?;
    (account.granted, account.spent) = (Some(granted.clone()), spent);
    put(rows, account, now)?;
    Ok(granted)
}

/// The same for an order that was paid.
pub(crate) fn pay(
    rows: &mut Rows<'_>,
    order: &str,
    (plan, months): (&str, u32),
) -> Result<(), Stop> {
    let Granted { plan, time_ms: (from, until) } = grant(rows, plan, months)?;
    let mut account: Account = rows.get("")?.unwrap_or_default();
    let time_ms = (until - from - time_ms(months), until - from);
    account.paid.push(Paid { order: order.to_owned(), plan, time_ms });
    rows.put("", &account);
    Ok(())
}

/// Takes back what is left of the months of an order that was not paid after all.
pub(crate) fn revoke(rows: &mut Rows<'_>, order: &str) -> Result<(), Stop> {
    let mut account: Account = rows.get("")?.unwrap_or_default();
    let now = rows.now()?;
    let Some(at) = account.paid.iter().position(|paid| paid.order == order) else { return Ok(()) };
    let Paid { plan, time_ms: (from, until), .. } = account.paid.remove(at);
    let later = account.paid.iter_mut().filter(|it| it.plan == plan && it.time_ms.0 >= until);
    let shorten = |granted: &mut Granted, spent: &mut Spent, now: u64| {
        let left = until.saturating_sub(from.max(now.saturating_sub(granted.time_ms.0)));
        granted.time_ms.1 = granted.time_ms.1.saturating_sub(left);
        spent.more = spent.more.saturating_sub(u32::from(left > 0));
        later.for_each(|it| it.time_ms = (it.time_ms.0 - left, it.time_ms.1 - left));
    };
    if let Some(own) = account.granted.as_mut().filter(|own| own.plan == plan) {
        shorten(own, &mut account.spent, now);
        members::follow(rows, Some(&*own).filter(|own| own.counts(now)))?;
    } else if let Some(it) = account.resting.iter_mut().find(|it| it.granted.plan == plan) {
        shorten(&mut it.granted, &mut it.spent, it.since_ms);
        account.resting.retain(|it| it.left_ms() > 0);
    }
    put(rows, account, now)
}

/// A plan may be over.
pub(crate) fn go_on(rows: &mut Rows<'_>) -> Result<(), Stop> {
    let account: Account = rows.get("")?.unwrap_or_default();
    let now = rows.now()?;
    put(rows, account, now)
}

/// Keeps the account. Where its plan is over the last one goes on that rests.
fn put(rows: &mut Rows<'_>, mut account: Account, now_ms: u64) -> Result<(), Stop> {
    if !account.granted.as_ref().is_some_and(|own| own.counts(now_ms))
        && let Some(resting) = account.resting.pop()
    {
        let (granted, spent) = resting.go_on(now_ms);
        (account.granted, account.spent) = (Some(granted), spent);
        // They had a part in the one that is over.
        members::follow(rows, None)?;
    }
    if let Some(own) = account.granted.as_ref().filter(|_| !account.resting.is_empty()) {
        let left = std::time::Duration::from_millis(own.time_ms.1.saturating_sub(now_ms));
        rows.later(PLAN, left, &Told::GoOn);
    }
    rows.put("", &account);
    Ok(())
}

fn time_ms(months: u32) -> u64 {
    MONTH.as_millis() as u64 * u64::from(months)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use heliograph_contracts::entities::{ClockOffsets, OnMap};

    use super::*;
    use crate::{accounts::rows::account, world_test::World};

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    /// Alice, who has a plan for a month.
    struct Alice(World);

    impl Alice {
        fn new() -> Self {
            let mut alice = Self(World::default());
            alice.takes("wanderer", 1);
            alice
        }

        fn takes(&mut self, plan: &str, months: u32) {
            self.pays(plan, plan, months);
        }

        fn pays(&mut self, order: &str, plan: &str, months: u32) {
            self.0.change(&account("alice"), |rows| pay(rows, order, (plan, months))).unwrap();
        }

        /// The money for an order does not come after all.
        fn loses(&mut self, order: &str) -> Option<(String, u64, u32)> {
            self.0.change(&account("alice"), |rows| revoke(rows, order)).unwrap();
            self.has()
        }

        /// Her plan, how many days it lasts, and how many messages are left of fifty a month.
        fn has(&mut self) -> Option<(String, u64, u32)> {
            let read = |rows: &mut Rows<'_>| -> Result<_, Stop> {
                let account: Account = rows.get("")?.unwrap_or_default();
                let now = rows.now()?;
                let Some(granted) = account.granted(now) else { return Ok(None) };
                let days = (granted.time_ms.1 - now) / DAY.as_millis() as u64;
                let spent = month(&account, now);
                Ok(Some((granted.plan.clone(), days, spent.of(50) - spent.messages)))
            };
            self.0.change(&account("alice"), read).unwrap()
        }

        fn writes(&mut self, messages: u32) {
            let write = |rows: &mut Rows<'_>| -> Result<(), Stop> {
                let mut account: Account = rows.get("")?.unwrap_or_default();
                account.spent = month(&account, rows.now()?);
                account.spent.messages += messages;
                rows.put("", &account);
                Ok(())
            };
            self.0.change(&account("alice"), write).unwrap();
        }
    }

    fn has(plan: &str, days: u64, messages: u32) -> Option<(String, u64, u32)> {
        Some((plan.to_owned(), days, messages))
    }

    #[test]
    fn who_has_spent_the_month_and_pays_again_writes_on() {
        let mut alice = Alice::new();
        alice.writes(50);
        alice.0.pass(10 * DAY);
        assert_eq!(alice.has(), has("wanderer", 20, 0));
        alice.takes("wanderer", 2);
        assert_eq!(alice.has(), has("wanderer", 80, 50));
        // Each month that was paid for is there once.
        alice.writes(50);
        alice.0.pass(49 * DAY);
        assert_eq!(alice.has(), has("wanderer", 31, 0));
        alice.0.pass(DAY);
        assert_eq!(alice.has(), has("wanderer", 30, 50));
        alice.0.pass(30 * DAY);
        assert_eq!(alice.has(), None);
    }

    #[test]
    fn another_plan_has_the_one_before_go_on_later() {
        let mut alice = Alice::new();
        alice.0.pass(10 * DAY);
        alice.writes(20);
        alice.takes("guardian", 1);
        assert_eq!(alice.has(), has("guardian", 30, 50));
        alice.0.pass(30 * DAY);
        assert_eq!(alice.has(), has("wanderer", 20, 30));
        // Also where somebody pays for it before its time.
        alice.takes("guardian", 1);
        alice.takes("wanderer", 1);
        assert_eq!(alice.has(), has("wanderer", 50, 80));
        alice.0.pass(50 * DAY);
        assert_eq!(alice.has(), has("guardian", 30, 50));
    }

    #[test]
    fn what_was_not_paid_after_all_ends_now() {
        let mut alice = Alice::new();
        alice.takes("wanderer", 1);
        alice.takes("guardian", 1);
        alice.0.pass(DAY);
        assert_eq!(alice.loses("wanderer"), has("guardian", 29, 50));
        assert_eq!(
            alice.loses("guardian").map(|(plan, days, _)| (plan, days)),
            Some(("wanderer".into(), 30))
        );
        assert_eq!(alice.loses("wanderer"), None);
    }

    #[test]
    fn an_old_order_takes_back_nothing_that_was_paid_later() {
        let mut alice = Alice::new();
        alice.pays("second", "wanderer", 1);
        alice.pays("third", "wanderer", 1);
        alice.0.pass(40 * DAY);
        let mut left_without = |order| alice.loses(order).map(|(_, days, _)| days);
        assert_eq!(left_without("wanderer"), Some(50), "it was over");
        assert_eq!(left_without("second"), Some(30), "the rest of it");
        assert_eq!(left_without("second"), Some(30), "once");
        assert_eq!(left_without("third"), None);
        // Nor of a plan that began anew.
        alice.takes("wanderer", 3);
        alice.0.pass(100 * DAY);
        alice.0.change(&account("alice"), |rows| grant(rows, "wanderer", 1)).unwrap();
        assert_eq!(alice.loses("wanderer").map(|(_, days, _)| days), Some(30));
    }

    #[test]
    fn plan_keeps_its_paid_time_across_a_clock_jump() {
        let year_ms = 365 * DAY.as_millis() as i64;
        let is_active = |entity: &mut OnMap| {
            let read = |rows: &mut Rows<'_>| -> Result<_, Stop> {
                let account: Account = rows.get("")?.unwrap_or_default();
                Ok(account.granted(rows.now()?).is_some())
            };
            entity.change(read).unwrap().0
        };
        let (mut before, mut during) = (OnMap::new(account("a")), OnMap::new(account("b")));
        before.change(|rows| grant(rows, "wanderer", 1)).unwrap();
        let held = ClockOffsets { confirmed_ms: 0, jump_ms: year_ms };
        (before.offsets, during.offsets) = (held, held);
        during.change(|rows| grant(rows, "wanderer", 1)).unwrap();
        assert!(is_active(&mut before) && is_active(&mut during));
        let confirmed = ClockOffsets { confirmed_ms: year_ms, jump_ms: 0 };
        (before.offsets, during.offsets) = (confirmed, confirmed);
        assert!(!is_active(&mut before) && is_active(&mut during));
        before.offsets = ClockOffsets::default();
        assert!(is_active(&mut before), "a reset restores a plan that a wrong date ended");
    }

    #[test]
    fn monthly_quota_renews_after_the_date_is_reset() {
        let (now_ms, day_ms) = (1_800_000_000_000, DAY.as_millis() as u64);
        let spent = Spent { since_ms: now_ms + 365 * day_ms, messages: 50, ..Spent::default() };
        let account = Account { spent, ..Account::default() };
        assert_eq!(month(&account, spent.since_ms + day_ms).messages, 50);
        assert_eq!(month(&account, now_ms).messages, 0);
    }
}
