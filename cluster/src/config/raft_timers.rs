//! The granularity of Raft's timers, and the limits that it puts on the heartbeat interval.

use std::time::Duration;

/// openraft's timer deadlines are rounded up to a multiple of this duration.
///
/// openraft runs separate timers for each group. Without rounding, an idle node would wake and send
/// packets at a different moment for each of them. 250 ms is half of
/// [`MIN_HEARTBEAT_INTERVAL`], so all groups send their heartbeats at one of two moments per
/// interval and share packets and system calls.
pub(crate) const TIMER_GRANULARITY: Duration = Duration::from_millis(250);

/// The shortest supported Raft heartbeat interval. The limit exists because Raft's timers fire only
/// at multiples of `TIMER_GRANULARITY`.
pub(super) const MIN_HEARTBEAT_INTERVAL: Duration = TIMER_GRANULARITY.saturating_mul(2);

/// Amount that is subtracted from the Raft heartbeat interval. Raft's timers fire only at multiples
/// of `TIMER_GRANULARITY`, so a heartbeat must become due slightly before a timer fires. Otherwise
/// the heartbeat could miss that timer and wait for the next one.
pub(super) const HEARTBEAT_LEAD_TIME: Duration = Duration::from_millis(60);
