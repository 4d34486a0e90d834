//! Counts an account's messages against the quotas of its plan.
//!
//! A rejected message does not use any quota. If a message is accepted but then fails, it is
//! refunded to the billing period in which it was sent.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError, impl_row, time_until};
use serde::{Deserialize, Serialize};

use crate::{
    model::{
        account::{AccountMessage, AccountRow, account_entity},
        grant::{BILLING_MONTH, QuotaUsage},
        node::{NodeMessage, node_entity},
        node_set::ALLOWED_NODES,
    },
    plan_catalog::{Plan, PlanCatalog},
    totals,
};

/// Maximum size of an allowlist, whatever the plan says. Deleting an account ends all of its links
/// in one transaction.
const MAX_ALLOWED_NODES: u32 = 200;
/// Maximum number of months of a plan that an operator can grant, or a user can order, at one time.
pub(crate) const MAX_GRANT_MONTHS: u32 = 120;

/// Key of the account's [`RemovedNodesRow`].
pub(crate) const REMOVED_NODES_KEY: &str = "removed-nodes";

/// The radios that an account has removed from its allowlist in one billing period. The account
/// could already reach them in that period, so adding them again does not count toward its limit.
#[derive(Serialize, Deserialize)]
struct RemovedNodesRow {
    /// See [`QuotaUsage::period_start_ms`].
    period_start_ms: u64,
    /// The node numbers, oldest first. There are at most [`MAX_ALLOWED_NODES`].
    numbers: Vec<u32>,
}
impl_row!(RemovedNodesRow, Client);

/// The reason why an account's plan does not allow a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum QuotaError {
    /// The account's plan has a quota of 0, so it does not allow sending any messages.
    NoPlan,
    /// The quota is exhausted. Carries the reset time in milliseconds since the Unix epoch.
    Exhausted(u64),
    /// The plan requires an allowlist, and the radio is not on it.
    NodeNotAllowed,
    /// The plan does not include bulk sending.
    ApiNotIncluded,
}

/// Returns how much of its quota the account has used in the current billing period. A billing
/// period that has started continues until its end, even if the account's plan changes.
pub(crate) fn current_usage(account: &AccountRow, now_ms: u64) -> QuotaUsage {
    // The stored billing period can start in the future if it was stored while the confirmed date
    // was wrong. `time_until` returns 0 for such a period, so the period is treated as expired.
    let length =
        Duration::from_millis(account.usage.period_end_ms() - account.usage.period_start_ms);
    if time_until(account.usage.period_end_ms(), now_ms, length) > 0 {
        return account.usage;
    }
    let month_ms = BILLING_MONTH.as_millis() as u64;
    let from = account.active_grant(now_ms).map_or(0, |grant| grant.period_ms.0);
    QuotaUsage {
        period_start_ms: now_ms - now_ms.saturating_sub(from) % month_ms,
        ..QuotaUsage::default()
    }
}

/// Counts one message to a radio against the account's quota. Returns the start time of the billing
/// period that was charged, or the reason why the plan does not allow the message.
pub(crate) fn charge_outbound(
    txn: &mut Transaction<'_>,
    account: &mut AccountRow,
    (plan, node): (&Plan, u32),
) -> Result<Result<u64, QuotaError>, TxnError> {
    let now = txn.date()?.confirmed_ms();
    let mut usage = current_usage(account, now);
    if plan.messages == Some(0) {
        return Ok(Err(QuotaError::NoPlan));
    }
    if plan.nodes.is_some() && !ALLOWED_NODES.contains(txn, node)? {
        return Ok(Err(QuotaError::NodeNotAllowed));
    }
    if plan.messages.is_some_and(|limit| usage.sent >= usage.scaled_limit(limit)) {
        return Ok(Err(QuotaError::Exhausted(usage.period_end_ms())));
    }
    usage.sent += 1;
    account.usage = usage;
    Ok(Ok(usage.period_start_ms))
}

/// Refunds one message to the billing period that starts at `period_start_ms`. The period may
/// belong to the account's current plan or to a suspended plan. Does nothing if a newer billing
/// period has already replaced it.
pub(crate) fn refund_to_period(account: &mut AccountRow, period_start_ms: u64) {
    if let Some(usage) = find_period(account, period_start_ms) {
        usage.sent = usage.sent.saturating_sub(1);
    }
}

/// Like [`refund_to_period`], for a message from a radio. Returns `false` if nothing is refunded.
/// The relay cannot check that a message is undecryptable, so a month has at most `limit` refunds.
pub(crate) fn refund_inbound(account: &mut AccountRow, period_start_ms: u64, limit: u32) -> bool {
    let usage = find_period(account, period_start_ms);
    let Some(usage) = usage.filter(|it| it.discarded < it.scaled_limit(limit)) else {
        return false;
    };
    (usage.received, usage.discarded) = (usage.received.saturating_sub(1), usage.discarded + 1);
    true
}

fn find_period(account: &mut AccountRow, period_start_ms: u64) -> Option<&mut QuotaUsage> {
    let suspended = account.suspended_grants.iter_mut().map(|suspended| &mut suspended.usage);
    let mut periods = std::iter::once(&mut account.usage).chain(suspended);
    periods.find(|usage| usage.period_start_ms == period_start_ms)
}

/// Charges one message from a radio to the account's quota. Returns the start time of the billing
/// period that was charged, or `None` if the quota is exhausted.
pub(crate) fn charge_inbound(account: &mut AccountRow, plan: &Plan, now_ms: u64) -> Option<u64> {
    let mut usage = current_usage(account, now_ms);
    if plan.answers.is_some_and(|limit| usage.received >= usage.scaled_limit(limit)) {
        return None;
    }
    usage.received += 1;
    account.usage = usage;
    Some(usage.period_start_ms)
}

/// Adds a radio to the account's allowlist. Returns `false` if the plan's limit is reached.
pub(crate) fn allow_node(
    txn: &mut Transaction<'_>,
    plans: &PlanCatalog,
    node: u32,
) -> Result<bool, TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    let linked = NodeMessage::Linked(txn.entity().key.as_str().to_owned());
    if ALLOWED_NODES.contains(txn, node)? {
        // The radio may have had another link when it was added.
        txn.send_to_entity(&node_entity(node), &linked);
        return Ok(true);
    }
    let now = txn.date()?.confirmed_ms();
    // A shared plan does not count, because the entry would outlast the membership.
    let unshared = AccountRow { shared_grant: None, ..account.clone() };
    let max = plans.for_account(&unshared, now).and_then(|plan| plan.nodes).unwrap_or(0);
    let mut usage = current_usage(&account, now);
    let is_returning = removed_nodes(txn)?.contains(&node);
    let has_capacity = (is_returning || usage.nodes_added < usage.scaled_limit(max))
        && ALLOWED_NODES.insert(txn, node, max.min(MAX_ALLOWED_NODES) as usize)?;
    if has_capacity {
        usage.nodes_added += u32::from(!is_returning);
        account.usage = usage;
        txn.put("", &account);
        txn.send_to_entity(&node_entity(node), &linked);
        let members = super::members::list(txn)?;
        let members = members.iter().map(|(name, _)| account_entity(name));
        for account in members.chain([txn.entity().clone()]) {
            txn.send_to_entity(&account, &AccountMessage::UnlockTexts(node, u64::MAX));
        }
    }
    Ok(has_capacity)
}

/// Removes a radio from the account's allowlist, and ends the account's link to the radio.
pub(crate) fn disallow_node(txn: &mut Transaction<'_>, node: u32) {
    ALLOWED_NODES.remove(txn, node);
    let unlinked = NodeMessage::Unlinked(txn.entity().key.as_str().to_owned());
    txn.send_to_entity(&node_entity(node), &unlinked);
}

/// Returns the radios that the account has removed in the current billing period.
pub(crate) fn removed_nodes(txn: &mut Transaction<'_>) -> Result<Vec<u32>, TxnError> {
    Ok(load_removed_nodes(txn)?.numbers)
}

/// Lets the account add `node` again in the current billing period. This needs `Feature::Format3`.
pub(crate) fn record_removal(txn: &mut Transaction<'_>, node: u32) -> Result<(), TxnError> {
    let mut row = load_removed_nodes(txn)?;
    row.numbers.retain(|other| *other != node);
    row.numbers.push(node);
    row.numbers.drain(..row.numbers.len().saturating_sub(MAX_ALLOWED_NODES as usize));
    txn.put(REMOVED_NODES_KEY, &row);
    Ok(())
}

fn load_removed_nodes(txn: &mut Transaction<'_>) -> Result<RemovedNodesRow, TxnError> {
    let account: AccountRow = txn.get("")?.unwrap_or_default();
    let QuotaUsage { period_start_ms, .. } = current_usage(&account, txn.date()?.confirmed_ms());
    let row = txn.get::<RemovedNodesRow>(REMOVED_NODES_KEY)?;
    let row = row.filter(|row| row.period_start_ms == period_start_ms);
    Ok(row.unwrap_or(RemovedNodesRow { period_start_ms, numbers: Vec::new() }))
}

/// Refunds up to `messages` messages to the current period at an operator's request.
pub(crate) fn refund_messages(txn: &mut Transaction<'_>, messages: u32) -> Result<(), TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    let before = account.usage.sent;
    account.usage.sent = before.saturating_sub(messages);
    totals::record_refund(txn, before - account.usage.sent);
    txn.put("", &account);
    Ok(())
}

#[cfg(test)]
mod tests {
    use heliograph_testkit::TestEntity;

    use super::*;
    use crate::{
        model::grant::PlanGrant,
        plans::{grants::grant_plan, members},
        test_world::TestWorld,
    };

    const MONTH_MS: u64 = BILLING_MONTH.as_millis() as u64;

    fn plan(name: &str, messages: Option<u32>, nodes: Option<u32>) -> Plan {
        Plan { name: name.into(), messages, answers: Some(5), nodes, ..Plan::default() }
    }

    fn plans() -> PlanCatalog {
        PlanCatalog(vec![
            plan("free", Some(0), None),
            plan("wanderer", Some(2), None),
            plan("guardian", None, Some(1)),
        ])
    }

    fn charge_one(txn: &mut TestEntity, node: u32) -> Result<u64, QuotaError> {
        let body = |txn: &mut Transaction<'_>| {
            let mut account: AccountRow = txn.get("")?.unwrap_or_default();
            let plans = plans();
            let now = txn.date()?.confirmed_ms();
            let plan = plans.for_account(&account, now).expect("the test catalog is not empty");
            let usage = charge_outbound(txn, &mut account, (plan, node))?;
            txn.put("", &account);
            Ok::<_, TxnError>(usage)
        };
        txn.transact(body).unwrap().0
    }

    #[test]
    fn message_quota_resets_monthly_until_plan_expires() {
        let mut alice = TestEntity::new(account_entity("alice"));
        assert_eq!(charge_one(&mut alice, 7), Err(QuotaError::NoPlan));
        alice.transact(|txn| grant_plan(txn, "wanderer", 2)).unwrap();
        let start_ms = alice.now_ms;
        alice.now_ms += 1000;
        assert_eq!(
            [charge_one(&mut alice, 7), charge_one(&mut alice, 8)],
            [Ok(start_ms), Ok(start_ms)]
        );
        assert_eq!(charge_one(&mut alice, 7), Err(QuotaError::Exhausted(start_ms + MONTH_MS)));
        alice.now_ms = start_ms + MONTH_MS;
        assert_eq!(charge_one(&mut alice, 7), Ok(start_ms + MONTH_MS));
        alice.now_ms = start_ms + 2 * MONTH_MS;
        assert_eq!(charge_one(&mut alice, 7), Err(QuotaError::NoPlan));
    }

    #[test]
    fn refund_applies_only_to_charged_period() {
        let usage = QuotaUsage { period_start_ms: 5, sent: 2, ..QuotaUsage::default() };
        let mut alice = AccountRow { usage, ..AccountRow::default() };
        refund_to_period(&mut alice, 4);
        assert_eq!(alice.usage.sent, 2);
        refund_to_period(&mut alice, 5);
        assert_eq!(alice.usage.sent, 1);
    }

    #[test]
    fn refund_reaches_suspended_and_resumed_plans() {
        let mut alice = TestEntity::new(account_entity("alice"));
        alice.transact(|txn| grant_plan(txn, "wanderer", 1)).unwrap();
        let period = [charge_one(&mut alice, 7), charge_one(&mut alice, 7)][0].unwrap();
        let mut usage_after = |plan| {
            alice.now_ms += 1000;
            let change = |txn: &mut Transaction<'_>| -> Result<_, TxnError> {
                grant_plan(txn, plan, 1)?;
                let mut account: AccountRow = txn.get("")?.unwrap_or_default();
                refund_to_period(&mut account, period);
                txn.put("", &account);
                Ok((account.usage.sent, account.suspended_grants[0].usage.sent))
            };
            alice.transact(change).unwrap().0
        };
        assert_eq!([usage_after("guardian"), usage_after("wanderer")], [(0, 1), (0, 0)]);
    }

    #[test]
    fn node_limited_plan_sends_only_to_allowed_nodes() {
        let mut alice = TestEntity::new(account_entity("alice"));
        alice.transact(|txn| grant_plan(txn, "guardian", 1)).unwrap();
        assert_eq!(charge_one(&mut alice, 7), Err(QuotaError::NodeNotAllowed));
        let mut allow = |node| alice.transact(|txn| allow_node(txn, &plans(), node)).unwrap().0;
        assert_eq!([allow(7), allow(8), allow(7)], [true, false, true]);
        assert!(charge_one(&mut alice, 7).is_ok());
        alice
            .transact(|txn| {
                ALLOWED_NODES.remove(txn, 7);
                Ok::<_, TxnError>(())
            })
            .unwrap();
        assert_eq!(charge_one(&mut alice, 7), Err(QuotaError::NodeNotAllowed));
    }

    #[test]
    fn members_share_plan_until_owner_switches_plans() {
        let mut world = TestWorld::default();
        let (club, bob) = (account_entity("club"), account_entity("bob"));
        let scouts = Plan { members: Some(1), ..plan("scouts", Some(9), None) };
        let plans = PlanCatalog(vec![plan("free", Some(0), None), scouts]);
        let add_member = |world: &mut TestWorld, name: &str| {
            let consent = |txn: &mut Transaction<'_>| members::set_owner(txn, Some("club"));
            world.transact(&account_entity(name), consent).unwrap();
            world.transact(&club, |txn| members::add(txn, &plans, (name, name))).unwrap()
        };
        assert!(
            !add_member(&mut world, "bob"),
            "an account without a plan should not accept members"
        );
        world.transact(&club, |txn| grant_plan(txn, "scouts", 1)).unwrap();
        let added = ["bob", "carol", "bob"].map(|name| add_member(&mut world, name));
        assert_eq!(added, [true, false, true]);
        let member_plan = |world: &mut TestWorld| -> Option<(String, u64)> {
            let read = |txn: &mut Transaction<'_>| {
                Ok::<_, TxnError>((txn.get::<AccountRow>("")?, txn.date()?.confirmed_ms()))
            };
            let (account, now) = world.transact(&bob, read).unwrap();
            let grant = account.unwrap_or_default().active_grant(now).cloned()?;
            Some((grant.plan, (grant.period_ms.1 - now).div_ceil(MONTH_MS)))
        };
        assert_eq!(member_plan(&mut world), Some(("scouts".into(), 1)));
        world.transact(&club, |txn| grant_plan(txn, "scouts", 1)).unwrap();
        assert_eq!(member_plan(&mut world), Some(("scouts".into(), 2)));
        // When the club switches to another plan, Bob is no longer a member and loses the shared
        // plan.
        world.transact(&club, |txn| grant_plan(txn, "free", 1)).unwrap();
        assert_eq!(member_plan(&mut world), None);
        // Bob joins the club's plan "scouts", which then expires. The club's suspended plan "free"
        // resumes and is renewed. Bob must not get the plan "free", because he was a member of
        // "scouts" only.
        world.transact(&club, |txn| grant_plan(txn, "scouts", 1)).unwrap();
        assert!(add_member(&mut world, "bob"));
        world.advance(3 * BILLING_MONTH);
        world.transact(&club, |txn| grant_plan(txn, "free", 1)).unwrap();
        assert_eq!(member_plan(&mut world), None);
    }

    #[test]
    fn usage_survives_shared_plan_changes() {
        let mut alice = TestEntity::new(account_entity("alice"));
        let now = alice.now_ms;
        let grant = PlanGrant { plan: "wanderer".into(), period_ms: (now - 1000, now + MONTH_MS) };
        let share = |alice: &mut TestEntity, grant: Option<&PlanGrant>| {
            alice.transact(|txn| members::set_shared_grant(txn, grant.cloned())).unwrap();
        };
        share(&mut alice, Some(&grant));
        assert!(charge_one(&mut alice, 7).is_ok() && charge_one(&mut alice, 7).is_ok());
        share(&mut alice, None);
        assert_eq!(charge_one(&mut alice, 7), Err(QuotaError::NoPlan));
        let later = PlanGrant { period_ms: (now + 1, now + MONTH_MS), ..grant };
        share(&mut alice, Some(&later));
        assert!(matches!(charge_one(&mut alice, 7), Err(QuotaError::Exhausted(_))));
    }

    #[test]
    fn removed_node_returns_for_free_only_in_the_period_of_its_removal() {
        let mut alice = TestEntity::new(account_entity("alice"));
        alice.transact(|txn| grant_plan(txn, "guardian", 2)).unwrap();
        let allow_then_remove = |alice: &mut TestEntity, node| {
            let body = |txn: &mut Transaction<'_>| {
                let is_added = allow_node(txn, &plans(), node)?;
                if is_added {
                    disallow_node(txn, node);
                    record_removal(txn, node)?;
                }
                Ok::<_, TxnError>(is_added)
            };
            alice.transact(body).unwrap().0
        };
        assert_eq!([7, 8, 7].map(|node| allow_then_remove(&mut alice, node)), [true, false, true]);
        alice.now_ms += MONTH_MS;
        assert_eq!([8, 7, 8].map(|node| allow_then_remove(&mut alice, node)), [true, false, true]);
    }

    #[test]
    fn swapping_allowed_nodes_does_not_bypass_monthly_limit() {
        let mut alice = TestEntity::new(account_entity("alice"));
        alice.transact(|txn| grant_plan(txn, "guardian", 2)).unwrap();
        let allow_then_remove = |alice: &mut TestEntity, node| {
            let is_added = alice.transact(|txn| allow_node(txn, &plans(), node)).unwrap().0;
            let remove = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
                ALLOWED_NODES.remove(txn, node);
                Ok(())
            };
            alice.transact(remove).unwrap();
            is_added
        };
        assert_eq!(
            [allow_then_remove(&mut alice, 7), allow_then_remove(&mut alice, 8)],
            [true, false]
        );
        alice.now_ms += MONTH_MS;
        assert!(allow_then_remove(&mut alice, 8));
    }
}
