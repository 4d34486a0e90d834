//! Tests of the transactions of a group.

#![allow(clippy::unwrap_used, reason = "Clippy does not recognize fuzzing as a test")]

mod fixture;
pub(crate) mod fuzz;
#[cfg(test)]
mod rules;
