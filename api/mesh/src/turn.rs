//! What one node does for all: whoever has the turn goes on as long as it is there.

use std::time::Duration;

use heliograph_contracts::entities::{Row, Rows, Stop, time_until};
use serde::{Deserialize, Serialize};

/// Where the turn is among the rows of an entity: behind all ids.
const PLACE: &str = "~turn";

/// Who has it, and until when, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Turn(u64, u64);
impl Row for Turn {}

/// Takes the turn for a node, or keeps it, for so long. Answers whether it has it.
pub(crate) fn take(rows: &mut Rows<'_>, node: u64, time: Duration) -> Result<bool, Stop> {
    let now = rows.now()?;
    let is_taken = |Turn(who, until)| who != node && time_until(until, now, time) > 0;
    if rows.get::<Turn>(PLACE)?.is_some_and(is_taken) {
        return Ok(false);
    }
    rows.put(PLACE, &Turn(node, now + time.as_millis() as u64));
    Ok(true)
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::OnMap;

    use super::*;
    use crate::accounts::rows::account;

    #[test]
    fn one_node_has_the_turn_until_it_is_gone() {
        let mut rows = OnMap::new(account("any"));
        let mut takes = |node, after_ms| {
            rows.now_ms += after_ms;
            rows.change(|rows| take(rows, node, Duration::from_secs(60))).unwrap().0
        };
        assert!(takes(1, 0) && !takes(2, 30_000) && takes(1, 1000));
        assert!(!takes(2, 59_000) && takes(2, 1000) && !takes(1, 1));
    }

    #[test]
    fn lease_from_a_future_date_ends_when_the_date_is_reset() {
        let mut rows = OnMap::new(account("any"));
        let minute = Duration::from_secs(60);
        assert!(rows.change(|rows| take(rows, 1, minute)).unwrap().0);
        rows.offsets.confirmed_ms = -86_400_000;
        assert!(rows.change(|rows| take(rows, 2, minute)).unwrap().0);
    }
}
