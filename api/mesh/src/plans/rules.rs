//! What accounts have spent of their plans. What is refused costs nothing, and what never went on the air is given
//! back to the month that it was taken from.

use std::time::Duration;

use heliograph_contracts::entities::{Rows, Stop, time_until};
use serde::{Deserialize, Serialize};

use super::{MONTH, Plan, Plans, refunds};
use crate::{accounts::rows::Account, numbers::Numbers};

/// The radios that an account has named.
pub(crate) const NAMED: Numbers = Numbers("n/");
/// The longest grant, in months.
pub(crate) const MONTHS_MAX: u32 = 120;

/// A plan that somebody paid for, or was given.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Granted {
    /// Its name.
    pub(crate) plan: String,
    /// From when until when, in milliseconds since the Unix epoch.
    pub(crate) time_ms: (u64, u64),
}

impl Granted {
    /// Whether its time is not over.
    pub(crate) fn counts(&self, now_ms: u64) -> bool {
        now_ms < self.time_ms.1
    }
}

/// What was spent in a month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Spent {
    /// When the month began, in milliseconds since the Unix epoch. Messages that were taken from it know it by that.
    pub(crate) since_ms: u64,
    /// For how long its plan has rested since, in milliseconds.
    pub(crate) rested_ms: u64,
    /// Months that were paid for while it ran, and are one with it: it lasts longer, and has as much more.
    pub(crate) more: u32,
    /// Messages to radios.
    pub(crate) messages: u32,
    /// Messages from radios.
    pub(crate) answers: u32,
    /// Radios that it has named: who names another one each time would write to all.
    pub(crate) named: u32,
}

impl Spent {
    /// When the month ends, in milliseconds since the Unix epoch.
    pub(crate) fn ends_ms(&self) -> u64 {
        self.since_ms + self.rested_ms + MONTH.as_millis() as u64 * u64::from(1 + self.more)
    }

    /// What there is in it of something that a plan has so often a month.
    pub(crate) fn of(&self, a_month: u32) -> u32 {
        a_month.saturating_mul(1 + self.more)
    }
}

/// Why an account may not write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// Its plan has no messages.
    NoPlan,
    /// It has spent those of this month; the next begins then, in milliseconds since the Unix epoch.
    Spent(u64),
    /// Its plan is for radios that it names, and this is none.
    NotNamed,
    /// Its plan is for people: one message at a time.
    NoApi,
}

/// The month that an account is in. It lasts to its end, whichever plans come and go meanwhile.
pub(crate) fn month(account: &Account, now_ms: u64) -> Spent {
    // A month that begins in the future is from before the date was reset.
    let length = Duration::from_millis(account.spent.ends_ms() - account.spent.since_ms);
    if time_until(account.spent.ends_ms(), now_ms, length) > 0 {
        return account.spent;
    }
    let month = MONTH.as_millis() as u64;
    let from = account.granted(now_ms).map_or(0, |granted| granted.time_ms.0);
    Spent { since_ms: now_ms - now_ms.saturating_sub(from) % month, ..Spent::default() }
}

/// Takes a message to this radio from the account's plan. Answers the month that it is taken from.
pub(crate) fn spend(
    rows: &mut Rows<'_>,
    account: &mut Account,
    (plan, node): (&Plan, u32),
) -> Result<Result<u64, Refusal>, Stop> {
    let now = rows.now()?;
    let mut spent = month(account, now);
    if plan.messages == Some(0) {
        return Ok(Err(Refusal::NoPlan));
    }
    if plan.nodes.is_some() && !NAMED.has(rows, node)? {
        return Ok(Err(Refusal::NotNamed));
    }
    if plan.messages.is_some_and(|messages| spent.messages >= spent.of(messages)) {
        return Ok(Err(Refusal::Spent(spent.ends_ms())));
    }
    spent.messages += 1;
    account.spent = spent;
    Ok(Ok(spent.since_ms))
}

/// Gives a message back that was taken from the month that began then, also where its plan rests by now. What is over stays.
pub(crate) fn give_back(account: &mut Account, since_ms: u64) {
    let resting = account.resting.iter_mut().map(|resting| &mut resting.spent);
    let mut months = std::iter::once(&mut account.spent).chain(resting);
    if let Some(spent) = months.find(|spent| spent.since_ms == since_ms) {
        spent.messages = spent.messages.saturating_sub(1);
    }
}

/// Takes a radio's message from the account's plan. Answers whether there was one left.
pub(crate) fn receive(account: &mut Account, plan: &Plan, now_ms: u64) -> bool {
    let mut spent = month(account, now_ms);
    if plan.answers.is_some_and(|answers| spent.answers >= spent.of(answers)) {
        return false;
    }
    spent.answers += 1;
    account.spent = spent;
    true
}

/// Names a radio that the account wants to write to. Answers whether its plan has room for it.
pub(crate) fn name(rows: &mut Rows<'_>, plans: &Plans, node: u32) -> Result<bool, Stop> {
    let mut account: Account = rows.get("")?.unwrap_or_default();
    if NAMED.has(rows, node)? {
        return Ok(true);
    }
    let now = rows.now()?;
    let max = plans.of(&account, now).and_then(|plan| plan.nodes).unwrap_or(0);
    let mut spent = month(&account, now);
    let has_room = spent.named < spent.of(max) && NAMED.add(rows, node, max as usize)?;
    if has_room {
        spent.named += 1;
        account.spent = spent;
        rows.put("", &account);
    }
    Ok(has_room)
}

/// Plans of others that an account has a part in.
const SHARED_MAX: usize = 8;

/// Gives an account a part in another one's plan, or takes that back.
pub(crate) fn share(
    rows: &mut Rows<'_>,
    whose: String,
    granted: Option<Granted>,
) -> Result<(), Stop> {
    let mut account: Account = rows.get("")?.unwrap_or_default();
    let known = account.shared.iter().position(|(known, _)| *known == whose);
    match (granted, known) {
        // It keeps its place: nobody's plan stands before the one that was there.
        (Some(granted), Some(known)) => account.shared[known].1 = granted,
        (Some(granted), None) if account.shared.len() < SHARED_MAX => {
            account.shared.push((whose, granted));
        }
        (None, Some(known)) => drop(account.shared.remove(known)),
        _ => {}
    }
    rows.put("", &account);
    Ok(())
}

/// Gives back messages of this month that an operator finds were spent for nothing.
pub(crate) fn refund(rows: &mut Rows<'_>, messages: u32) -> Result<(), Stop> {
    let mut account: Account = rows.get("")?.unwrap_or_default();
    let before = account.spent.messages;
    account.spent.messages = before.saturating_sub(messages);
    refunds::tell(rows, before - account.spent.messages);
    rows.put("", &account);
    Ok(())
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::OnMap;

    use super::*;
    use crate::{
        accounts::rows::account,
        plans::{grants::grant, members},
        world_test::World,
    };

    const MONTH_MS: u64 = MONTH.as_millis() as u64;

    fn plan(name: &str, messages: Option<u32>, nodes: Option<u32>) -> Plan {
        Plan { name: name.into(), messages, answers: Some(5), nodes, ..Plan::default() }
    }

    fn plans() -> Plans {
        Plans(vec![
            plan("free", Some(0), None),
            plan("wanderer", Some(2), None),
            plan("guardian", None, Some(1)),
        ])
    }

    fn write(rows: &mut OnMap, node: u32) -> Result<u64, Refusal> {
        let code = |rows: &mut Rows<'_>| {
            let mut account: Account = rows.get("")?.unwrap_or_default();
            let plans = plans();
            let now = rows.now()?;
            let plan = plans.of(&account, now).expect("there are plans");
            let spent = spend(rows, &mut account, (plan, node))?;
            rows.put("", &account);
            Ok::<_, Stop>(spent)
        };
        rows.change(code).unwrap().0
    }

    #[test]
    fn a_plan_has_so_many_messages_a_month() {
        let mut alice = OnMap::new(account("alice"));
        assert_eq!(write(&mut alice, 7), Err(Refusal::NoPlan));
        alice.change(|rows| grant(rows, "wanderer", 2)).unwrap();
        let began = alice.now_ms;
        alice.now_ms += 1000;
        assert_eq!([write(&mut alice, 7), write(&mut alice, 8)], [Ok(began), Ok(began)]);
        assert_eq!(write(&mut alice, 7), Err(Refusal::Spent(began + MONTH_MS)));
        alice.now_ms = began + MONTH_MS;
        assert_eq!(write(&mut alice, 7), Ok(began + MONTH_MS));
        alice.now_ms = began + 2 * MONTH_MS;
        assert_eq!(write(&mut alice, 7), Err(Refusal::NoPlan));
    }

    #[test]
    fn what_was_not_sent_goes_back_to_its_own_month() {
        let spent = Spent { since_ms: 5, messages: 2, ..Spent::default() };
        let mut alice = Account { spent, ..Account::default() };
        give_back(&mut alice, 4);
        assert_eq!(alice.spent.messages, 2);
        give_back(&mut alice, 5);
        assert_eq!(alice.spent.messages, 1);
    }

    #[test]
    fn what_was_not_sent_goes_back_to_a_plan_that_rests_or_has_rested() {
        let mut alice = OnMap::new(account("alice"));
        alice.change(|rows| grant(rows, "wanderer", 1)).unwrap();
        let month = [write(&mut alice, 7), write(&mut alice, 7)][0].unwrap();
        let mut left_after = |plan| {
            alice.now_ms += 1000;
            let change = |rows: &mut Rows<'_>| -> Result<_, Stop> {
                grant(rows, plan, 1)?;
                let mut account: Account = rows.get("")?.unwrap_or_default();
                give_back(&mut account, month);
                rows.put("", &account);
                Ok((account.spent.messages, account.resting[0].spent.messages))
            };
            alice.change(change).unwrap().0
        };
        assert_eq!([left_after("guardian"), left_after("wanderer")], [(0, 1), (0, 0)]);
    }

    #[test]
    fn a_guardian_writes_to_whom_it_named() {
        let mut alice = OnMap::new(account("alice"));
        alice.change(|rows| grant(rows, "guardian", 1)).unwrap();
        assert_eq!(write(&mut alice, 7), Err(Refusal::NotNamed));
        let mut name_it = |node| alice.change(|rows| name(rows, &plans(), node)).unwrap().0;
        assert_eq!([name_it(7), name_it(8), name_it(7)], [true, false, true]);
        assert!(write(&mut alice, 7).is_ok());
        alice
            .change(|rows| {
                NAMED.remove(rows, 7);
                Ok::<_, Stop>(())
            })
            .unwrap();
        assert_eq!(write(&mut alice, 7), Err(Refusal::NotNamed));
    }

    #[test]
    fn an_organisation_shares_its_plan() {
        let mut world = World::default();
        let (club, bob) = (account("club"), account("bob"));
        let scouts = Plan { members: Some(1), ..plan("scouts", Some(9), None) };
        let plans = Plans(vec![plan("free", Some(0), None), scouts]);
        let adds = |world: &mut World, name: &str| {
            world.change(&club, |rows| members::add(rows, &plans, (name, name))).unwrap()
        };
        assert!(!adds(&mut world, "bob"), "it has no plan");
        world.change(&club, |rows| grant(rows, "scouts", 1)).unwrap();
        let added = ["bob", "carol", "bob"].map(|name| adds(&mut world, name));
        assert_eq!(added, [true, false, true]);
        let has = |world: &mut World| -> Option<(String, u64)> {
            let read = |rows: &mut Rows<'_>| Ok::<_, Stop>((rows.get::<Account>("")?, rows.now()?));
            let (account, now) = world.change(&bob, read).unwrap();
            let granted = account.unwrap_or_default().granted(now).cloned()?;
            Some((granted.plan, (granted.time_ms.1 - now).div_ceil(MONTH_MS)))
        };
        assert_eq!(has(&mut world), Some(("scouts".into(), 1)));
        world.change(&club, |rows| grant(rows, "scouts", 1)).unwrap();
        assert_eq!(has(&mut world), Some(("scouts".into(), 2)));
        // What the club takes next is not meant for all.
        world.change(&club, |rows| grant(rows, "free", 1)).unwrap();
        assert_eq!(has(&mut world), None);
        // Nor is what goes on after the shared one, also where it is paid for once more.
        world.change(&club, |rows| grant(rows, "scouts", 1)).unwrap();
        assert!(adds(&mut world, "bob"));
        world.pass(3 * MONTH);
        world.change(&club, |rows| grant(rows, "free", 1)).unwrap();
        assert_eq!(has(&mut world), None);
    }

    #[test]
    fn a_month_is_spent_whatever_plans_come_and_go() {
        let mut alice = OnMap::new(account("alice"));
        let now = alice.now_ms;
        let granted = Granted { plan: "wanderer".into(), time_ms: (now - 1000, now + MONTH_MS) };
        let share = |alice: &mut OnMap, whose: &str, granted: Option<&Granted>| {
            alice.change(|rows| share(rows, whose.into(), granted.cloned())).unwrap();
        };
        share(&mut alice, "club", Some(&granted));
        assert!(write(&mut alice, 7).is_ok() && write(&mut alice, 7).is_ok());
        share(&mut alice, "club", None);
        assert_eq!(write(&mut alice, 7), Err(Refusal::NoPlan));
        let later = Granted { time_ms: (now + 1, now + MONTH_MS), ..granted };
        share(&mut alice, "club", Some(&later));
        assert!(matches!(write(&mut alice, 7), Err(Refusal::Spent(_))));
        // Nobody takes a part away that somebody else has given.
        let free = Granted { plan: "free".into(), ..later.clone() };
        share(&mut alice, "mallory", Some(&free));
        share(&mut alice, "mallory", None);
        let account = alice.get::<Account>("").unwrap().unwrap();
        assert_eq!(account.granted(now + 2), Some(&later));
    }

    #[test]
    fn naming_one_radio_after_the_other_reaches_no_more() {
        let mut alice = OnMap::new(account("alice"));
        alice.change(|rows| grant(rows, "guardian", 2)).unwrap();
        let take = |alice: &mut OnMap, node| {
            let named = alice.change(|rows| name(rows, &plans(), node)).unwrap().0;
            let forget = |rows: &mut Rows<'_>| -> Result<(), Stop> {
                NAMED.remove(rows, node);
                Ok(())
            };
            alice.change(forget).unwrap();
            named
        };
        assert_eq!([take(&mut alice, 7), take(&mut alice, 8)], [true, false]);
        alice.now_ms += MONTH_MS;
        assert!(take(&mut alice, 8));
    }
}
