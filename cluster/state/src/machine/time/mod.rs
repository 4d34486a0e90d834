//! Shard time, which decides when a shard's data expires. The module `clock` computes the time that
//! the leader proposes, and `calendar` converts shard time to dates.

pub(crate) mod calendar;
pub(crate) mod clock;
