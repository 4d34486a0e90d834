//! Shard time: the leader's clock that proposes it, and the calendar that maps it to dates.

pub(crate) mod calendar;
pub(crate) mod clock;
