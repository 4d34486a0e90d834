//! What becomes of webhooks.

use std::time::Duration;

use heliograph_contracts::entities::{
    Domain, EntityKind, Failure, Message, Rows, Stop, time_until,
};

use super::rows::{HOOKS, Hook, Listed, Owner, all};
use crate::{
    accounts::rows::Account,
    messages::{rows::Kept, rules as messages},
    plans::Plans,
};

/// Webhooks of one account.
pub(super) const HOOKS_MAX: usize = 5;
/// Webhooks of the cluster that are on: beyond them nobody is told until some have gone.
const LISTED_MAX: usize = 10_000;
/// Where they are in the list, and where those that are off: these take nobody's place.
const ON: &str = "on/";
const OFF: &str = "off/";
/// Between attempts at one that does not take it: what Standard Webhooks suggests. After the last one it is off.
const PAUSES: [Duration; 9] = [
    Duration::from_secs(5),
    Duration::from_secs(5 * 60),
    Duration::from_secs(30 * 60),
    Duration::from_secs(2 * 3600),
    Duration::from_secs(5 * 3600),
    Duration::from_secs(10 * 3600),
    Duration::from_secs(14 * 3600),
    Duration::from_secs(20 * 3600),
    Duration::from_secs(24 * 3600),
];

/// What a webhook made of what it was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It has it.
    Taken,
    /// It does not, now. It may have said for how long.
    NotNow(Option<Duration>),
    /// It wants nothing more.
    Gone,
}

/// What a webhook is to be told next.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Next {
    /// This message's last change.
    Tell(Hook, String, Box<Kept>),
    /// The next attempt is due in so long.
    In(Duration),
    /// Nothing has changed, or it wants to know nothing.
    Nothing,
}

fn place(id: &str) -> String {
    format!("w/{id}")
}

/// All webhooks of an account, with their ids.
pub(super) fn hooks(rows: &mut Rows<'_>) -> Result<Vec<(String, Hook)>, Stop> {
    let found = rows.scan::<Hook>("w/", "w0", HOOKS_MAX)?;
    let id = |place: &[u8]| String::from_utf8_lossy(&place[2..]).into_owned();
    Ok(found.into_iter().map(|(place, hook)| (id(&place), hook)).collect())
}

/// Adds a webhook, which is told what changes from now on. Answers whether there is room for it.
pub(super) fn add(
    rows: &mut Rows<'_>,
    id: &str,
    (url, secret): (&str, [u8; 32]),
) -> Result<bool, Stop> {
    let has_room = hooks(rows)?.len() < HOOKS_MAX;
    if has_room {
        let after = messages::last_change(rows)?;
        let url = url.to_owned();
        let hook = Hook { url, secret, after, tries: 0, due_ms: 0, is_off: false };
        rows.put(place(id), &hook);
        rows.post(&all(), &Listed(id.to_owned(), Some(true)));
    }
    Ok(has_room)
}

/// Ends a webhook. Answers whether it was there.
pub(super) fn remove(rows: &mut Rows<'_>, id: &str) -> Result<bool, Stop> {
    let was_there = rows.get::<Hook>(place(id))?.is_some();
    if was_there {
        rows.delete(place(id));
        rows.post(&all(), &Listed(id.to_owned(), None));
    }
    Ok(was_there)
}

/// Ends all webhooks of an account.
pub(crate) fn leave(rows: &mut Rows<'_>) -> Result<(), Stop> {
    for (id, _) in hooks(rows)? {
        remove(rows, &id)?;
    }
    Ok(())
}

/// Tells a webhook once more all that changed after this, also one that is off. Answers whether it is there.
pub(super) fn replay(rows: &mut Rows<'_>, id: &str, after: u64) -> Result<bool, Stop> {
    let Some(hook) = rows.get::<Hook>(place(id))? else { return Ok(false) };
    rows.put(place(id), &Hook { after, tries: 0, due_ms: 0, is_off: false, ..hook });
    rows.post(&all(), &Listed(id.to_owned(), Some(true)));
    Ok(true)
}

/// How many webhooks of an account are told nothing more, by no wish of its own.
pub(crate) fn off(rows: &mut Rows<'_>) -> Result<usize, Stop> {
    Ok(hooks(rows)?.iter().filter(|(_, hook)| hook.is_off).count())
}

/// See [`Next`]. While the account's plan is for people alone it waits, and goes on from there.
pub(super) fn next(rows: &mut Rows<'_>, plans: &Plans, id: &str) -> Result<Next, Stop> {
    let account: Account = rows.get("")?.unwrap_or_default();
    let now = rows.now()?;
    if plans.of(&account, now).is_some_and(|plan| !plan.api) {
        return Ok(Next::Nothing);
    }
    let hook = rows.get::<Hook>(place(id))?;
    let Some(hook) = hook.filter(|hook| !hook.is_off) else { return Ok(Next::Nothing) };
    let Some((message, kept)) = messages::changes(rows, hook.after, 1)?.into_iter().next() else {
        return Ok(Next::Nothing);
    };
    // Twice the longest pause leaves room for the random part that is added to it.
    Ok(match time_until(hook.due_ms, now, 2 * PAUSES[PAUSES.len() - 1]) {
        0 => Next::Tell(hook, message, Box::new(kept)),
        wait => Next::In(Duration::from_millis(wait)),
    })
}

/// Notes what a webhook made of a change, which it was told as the next one after `after`. Answers whether it is off
/// since.
pub(super) fn told(
    rows: &mut Rows<'_>,
    id: &str,
    (after, change): (u64, u64),
    outcome: Outcome,
) -> Result<bool, Stop> {
    // Another node was quicker, or it is to be told everything once more.
    let Some(mut hook) = rows.get::<Hook>(place(id))?.filter(|hook| hook.after == after) else {
        return Ok(false);
    };
    let pause = PAUSES.get(hook.tries as usize);
    match (outcome, pause) {
        (Outcome::Taken, _) => (hook.after, hook.tries, hook.due_ms) = (change, 0, 0),
        (Outcome::NotNow(asked), Some(pause)) => {
            // Up to a tenth later: those that fell together do not come back together.
            let [part, ..] = rows.fresh_id();
            let pause = (*pause + *pause * u32::from(part) / 2560).max(asked.unwrap_or_default());
            hook.due_ms = rows.now()? + pause.as_millis() as u64;
            hook.tries += 1;
        }
        (Outcome::NotNow(_), None) | (Outcome::Gone, _) => {
            hook.is_off = true;
            rows.post(&all(), &Listed(id.to_owned(), Some(false)));
        }
    }
    rows.put(place(id), &hook);
    Ok(hook.is_off)
}

/// Webhooks that are on, or those that are off: their ids, and whose they are.
pub(super) fn listed(rows: &mut Rows<'_>, are_on: bool) -> Result<Vec<(String, String)>, Stop> {
    let prefix = if are_on { ON } else { OFF };
    // '~' follows all digits.
    let found = rows.scan::<Owner>(prefix, format!("{prefix}~"), LISTED_MAX)?;
    let id = |place: &[u8]| String::from_utf8_lossy(&place[prefix.len()..]).into_owned();
    Ok(found.into_iter().map(|(place, Owner(account))| (id(&place), account)).collect())
}

/// The list of webhooks, which accounts tell of theirs.
pub(crate) struct Hooks;

impl Domain for Hooks {
    fn kind(&self) -> EntityKind {
        HOOKS
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        let Listed(id, is_on) = message.read()?;
        for (prefix, is_here) in [(ON, is_on == Some(true)), (OFF, is_on == Some(false))] {
            let place = format!("{prefix}{id}");
            match is_here {
                true => rows.put(place, &Owner(message.from.key.as_str().to_owned())),
                false => rows.delete(place),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::{OnMap, encode};

    use super::*;
    use crate::{
        accounts::rows::{VirtualNode, account},
        accounts::rules::set_node,
        messages::rows::Content,
        messages::rules::{Wish, send},
        plans::{Plan, grants::grant},
    };

    /// An account with a webhook, and a message that it was not told.
    fn alice() -> OnMap {
        let mut alice = OnMap::new(account("alice"));
        let node = VirtualNode { number: 7, key: [1; 32], name: "Alice".into() };
        alice.change(|rows| set_node(rows, &node)).unwrap();
        assert!(alice.change(|rows| add(rows, "1", ("https://a.example", [0; 32]))).unwrap().0);
        let contents = vec![Content::sealed(5, vec![7; 40])];
        let wish = Wish { id: "m".into(), to: 8, contents, hops: 3 };
        alice
            .change(|rows| send(rows, ("alice", &Plans::default()), std::slice::from_ref(&wish)))
            .unwrap();
        alice
    }

    fn next_of(alice: &mut OnMap) -> Next {
        alice.change(|rows| next(rows, &Plans::default(), "1")).unwrap().0
    }

    #[test]
    fn each_change_is_told_until_it_is_taken() {
        let mut alice = alice();
        let Next::Tell(_, message, kept) = next_of(&mut alice) else { panic!("it is due") };
        assert_eq!((message.as_str(), kept.change), ("m", 1));
        let mut heard = |outcome| alice.change(|rows| told(rows, "1", (0, 1), outcome)).unwrap();
        heard(Outcome::NotNow(None));
        let Next::In(wait) = next_of(&mut alice) else { panic!("it is not due") };
        assert!((5000..5500).contains(&wait.as_millis()), "{wait:?}");
        alice.now_ms += 5500;
        assert!(matches!(next_of(&mut alice), Next::Tell(..)));
        alice.change(|rows| told(rows, "1", (0, 1), Outcome::Taken)).unwrap();
        assert_eq!(next_of(&mut alice), Next::Nothing);
        alice.change(|rows| replay(rows, "1", 0)).unwrap();
        assert!(matches!(next_of(&mut alice), Next::Tell(..)));
    }

    #[test]
    fn a_webhook_waits_for_a_plan_that_has_such() {
        let mut alice = alice();
        let plan = |name: &str, api| Plan { name: name.into(), api, ..Plan::default() };
        let plans = Plans(vec![plan("free", false), plan("sanctuary", true)]);
        let mut has_news = || {
            let next = alice.change(|rows| next(rows, &plans, "1")).unwrap().0;
            alice.change(|rows| grant(rows, "sanctuary", 1)).unwrap();
            next != Next::Nothing
        };
        assert_eq!([has_news(), has_news()], [false, true]);
    }

    #[test]
    fn who_is_away_for_days_is_told_nothing_more() {
        let mut alice = alice();
        let began = alice.now_ms;
        let mut is_off = false;
        while let Next::Tell(..) = next_of(&mut alice) {
            assert!(!is_off);
            let told = |rows: &mut Rows<'_>| told(rows, "1", (0, 1), Outcome::NotNow(None));
            is_off = alice.change(told).unwrap().0;
            if let Next::In(wait) = next_of(&mut alice) {
                alice.now_ms += wait.as_millis() as u64;
            }
        }
        assert_eq!(next_of(&mut alice), Next::Nothing);
        assert_eq!((is_off, alice.change(off).unwrap().0), (true, 1));
        assert!((75..90).contains(&((alice.now_ms - began) / 3_600_000)));
    }

    #[test]
    fn what_is_off_takes_no_place_in_the_list() {
        let mut list = OnMap::new(all());
        let mut tell = |id: &str, is_on| {
            let message = Message::new(account("alice"), encode(&Listed(id.into(), is_on)));
            list.change(|rows| Hooks.receive(rows, &message)).unwrap();
            let ids = |rows: &mut Rows<'_>| -> Result<_, Stop> {
                let ids = |listed: Vec<(String, String)>| listed.into_iter().map(|(id, _)| id);
                let [on, off] = [listed(rows, true)?, listed(rows, false)?];
                Ok([ids(on).collect::<String>(), ids(off).collect()])
            };
            list.change(ids).unwrap().0
        };
        assert_eq!(tell("1", Some(true)), ["1", ""]);
        assert_eq!(tell("2", Some(true)), ["12", ""]);
        assert_eq!(tell("1", Some(false)), ["2", "1"]);
        assert_eq!(tell("1", Some(true)), ["12", ""]);
        assert_eq!(tell("2", None), ["1", ""]);
    }

    #[test]
    fn an_account_has_five() {
        let mut alice = alice();
        let more = ["2", "3", "4", "5", "6"].map(|id| {
            alice.change(|rows| add(rows, id, ("https://a.example", [0; 32]))).unwrap().0
        });
        assert_eq!(more, [true, true, true, true, false]);
    }

    #[test]
    fn retries_and_sending_resume_after_a_future_date_is_reset() {
        let mut alice = alice();
        alice.change(|rows| told(rows, "1", (0, 1), Outcome::NotNow(None))).unwrap();
        alice.offsets.confirmed_ms = -365 * 86_400_000;
        assert!(matches!(next_of(&mut alice), Next::Tell(..)));
        let contents = vec![Content::sealed(6, vec![7; 40])];
        let wishes = [Wish { id: "n".into(), to: 8, contents, hops: 3 }];
        assert!(alice.change(|rows| send(rows, ("alice", &Plans::default()), &wishes)).is_ok());
    }
}
