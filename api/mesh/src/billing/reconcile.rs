//! Looks after orders whose webhook never came. One that cannot be settled keeps no other from it.

use std::collections::BTreeSet;

use heliograph_server::Problem;

use super::{
    rows::{Stage, open, order},
    rules,
};
use crate::desk::Desk;

/// Failures in a row that end a round: then it is the server that is away, and each may take ten seconds of the minute.
const FAILURES_MAX: u32 = 5;

/// What a node remembers from one round through the orders to the next.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    /// The order that was asked for last: the next round begins behind it.
    last: String,
    /// How many have failed in a row.
    failures: u32,
    /// Those that somebody has to look at, as was last heard of them.
    odd: BTreeSet<String>,
}

impl Rounds {
    /// Begins a round through these orders, which are sorted. Answers them as they have their turn.
    fn begin(&mut self, mut ids: Vec<String>) -> Vec<String> {
        self.failures = 0;
        self.odd.retain(|id| ids.binary_search(id).is_ok());
        let had_their_turn = ids.partition_point(|id| *id <= self.last);
        ids.rotate_left(had_their_turn);
        ids
    }

    /// Notes how far an order is; `None` where that was not found out. Answers whether the round goes on.
    fn note(&mut self, id: String, stage: Option<Stage>) -> bool {
        self.failures = if stage.is_some() { 0 } else { self.failures + 1 };
        if stage == Some(Stage::Odd) {
            self.odd.insert(id.clone());
        } else if stage.is_some() {
            self.odd.remove(&id);
        }
        self.last = id;
        self.failures < FAILURES_MAX
    }
}

impl Desk {
    /// Asks the billing server for all open orders. Answers how many somebody has to look at.
    pub(crate) async fn look_after_orders(&self, rounds: &mut Rounds) -> Result<usize, Problem> {
        let ids = self.entities.read(&open(), self.deadline(), rules::all).await?;
        let (mut failed, mut why) = (0_u32, None);
        for id in rounds.begin(ids) {
            let Some(entity) = order(&id) else { continue };
            let settled = self.settle(&id, &entity).await;
            if let Err(problem) = &settled {
                (failed, why) = (failed + 1, Some(problem.code()));
            }
            if !rounds.note(id, settled.ok()) {
                break;
            }
        }
        if let Some(code) = why {
            tracing::warn!(failed, code = code.as_str(), "orders are left for the next round");
        }
        Ok(rounds.odd.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One round through orders that are a letter each; answers those that were asked for.
    fn round(rounds: &mut Rounds, ids: &str, stage: impl Fn(&str) -> Option<Stage>) -> String {
        let mut asked = String::new();
        for id in rounds.begin(ids.chars().map(String::from).collect()) {
            asked.push_str(&id);
            if !rounds.note(id.clone(), stage(&id)) {
                break;
            }
        }
        asked
    }

    #[test]
    fn a_server_that_is_away_is_asked_little_and_each_order_has_its_turn() {
        let mut rounds = Rounds::default();
        assert_eq!(round(&mut rounds, "abcdefg", |_| None), "abcde");
        assert_eq!(round(&mut rounds, "abcdefg", |_| None), "fgabc");
        let one_works = |id: &str| (id == "g").then_some(Stage::Open);
        assert_eq!(round(&mut rounds, "abcdefg", one_works), "defgabc");
    }

    #[test]
    fn an_order_is_odd_until_something_else_is_heard_of_it() {
        let mut rounds = Rounds::default();
        round(&mut rounds, "abc", |_| Some(Stage::Odd));
        round(&mut rounds, "ab", |id| (id == "a").then_some(Stage::Paid));
        assert_eq!(rounds.odd, BTreeSet::from(["b".to_owned()]));
    }
}
