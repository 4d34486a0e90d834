//! The only place where the on-disk Raft log reads the clock. The log uses the time to limit how
//! often it syncs, and to measure how long syncs take.
//!
//! Using the real clock is safe here. Simulations use `MemoryLog` instead of
//! the writer thread, and no durability guarantee depends on time.

use std::time::Instant;

/// Returns the current monotonic time.
#[expect(
    clippy::disallowed_methods,
    reason = "only used to limit and measure disk syncs, and never called in simulations"
)]
pub(super) fn now() -> Instant {
    Instant::now()
}
