//! Shared helpers for the transport's integration tests.
#![allow(unreachable_pub)]

pub mod certs;
pub mod handler;
pub mod harness;
pub mod raw;

pub use self::{
    handler::{Observed, TestHandler, wait_for},
    harness::{Harness, QuicHarness, SimHarness},
};

use std::time::Duration;

use tokio::time::Instant;

/// Timeout for any step of a test. It is generous and only reached on failure.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a generous deadline for calls that should not time out.
pub fn test_deadline() -> Instant {
    Instant::now() + TEST_TIMEOUT
}
