//! What the transport's integration tests share.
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

/// How long anything may take in a test. Far above what it takes: reached only in failure.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A deadline that is not the point of the test.
pub fn test_deadline() -> Instant {
    Instant::now() + TEST_TIMEOUT
}
