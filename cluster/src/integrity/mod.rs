//! Detects and repairs disks that were rolled back to an older state, and replicas whose data
//! differs from the majority (*diverged* replicas).
//!
//! `docs/adr/0019-disk-rollback.md` explains the design. There are four checks:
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
mod digests;
mod divergence;
mod forgotten;
pub(crate) mod inspect;
mod monitor;
mod progress_counter;
mod quarantine;
pub(crate) mod replay;
mod salvage;
mod wire;

use std::sync::Arc;

use bytes::Bytes;
use heliograph_transport::NodeId;
use tokio::time::Instant;

use self::wire::{IntegrityRequest, IntegrityResponse};
use crate::rpc::node_wire;

pub(crate) use self::{
    checker::{IntegrityChecker, clear_counters},
    digests::compare_periodically,
    divergence::{has_diverged, should_accept_rpc},
    forgotten::{forgotten_replicas, is_in_active_group},
    monitor::{on_peer_connected, run_monitor, save_copy},
    salvage::Salvager,
};

/// Serves a peer's request. Returns `None` for an unknown request or a replica that is not running.
pub(crate) async fn handle_rpc(
    checker: Arc<IntegrityChecker>,
    salvager: Arc<Salvager>,
    from: NodeId,
    body: Bytes,
    deadline: Instant,
) -> Option<Bytes> {
    let response = match node_wire::decode(&body)? {
        IntegrityRequest::Counter { storage_id, counter } => IntegrityResponse::Counter(
            progress_counter::record_peer_counter(&checker, from, storage_id, counter),
        ),
        IntegrityRequest::History { group, index } => {
            let group = checker.replicas.group(group)?;
            IntegrityResponse::History(divergence::describe_replica(&group, index).await?)
        }
        IntegrityRequest::Digests { group } => {
            IntegrityResponse::Digests(checker.replicas.group(group)?.state.digests())
        }
        IntegrityRequest::Salvage { action, confirm_plan } => {
            IntegrityResponse::Salvage(salvager.salvage_local(action, confirm_plan, deadline).await)
        }
    };
    // Responses have no service tag, so strip the first byte.
    Some(wire::encode(&response).slice(1..))
}
