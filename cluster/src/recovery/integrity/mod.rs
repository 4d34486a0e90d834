//! Detects and repairs disks that were rolled back to an older state, and replicas whose data
//! differs from the majority (*diverged* replicas).
//!
//! `docs/design/recovery.md#disk-rollbacks` explains the design. There are four checks:
//!
//! - [`progress_counter`]: each node increases a counter on its disk, and its peers remember the
//!   value. If a node returns with a lower value, its replicas are re-seeded before they vote.
//! - [`divergence`]: before a replica follows a leader, it checks that both have applied the same
//!   log entries.
//! - [`digests`]: running replicas compare hashes of their rows.
//! - [`forgotten`]: a node looks for replicas on its disk that the metadata does not know.
//!
//! Before a diverged replica is re-seeded, [`quarantine`] saves a copy of it. [`salvage`] later
//! recovers the messages in that copy.

mod checker;
pub(crate) mod digests;
pub(crate) mod divergence;
mod forgotten;
pub(crate) mod inspect;
mod monitor;
pub(crate) mod progress_counter;
pub(crate) mod quarantine;
pub(crate) mod replay;
pub(crate) mod salvage;

pub(crate) use self::{
    checker::{IntegrityChecker, LocalRecord, reset_counters},
    digests::compare_periodically,
    divergence::{has_diverged, should_accept_rpc},
    forgotten::{forgotten_replicas, is_in_active_group},
    monitor::{on_peer_connected, run_monitor, save_copy},
    salvage::Salvager,
};
