//! Detection of rolled-back disks and diverged replicas, and recovery from both.
//!
//! `docs/adr/0019-disk-rollback.md` explains the design. There are three lines of defense:
//!
//! - [`counter`]: peers remember each node's progress counter. A node that returns with a lower
//!   counter is re-seeded before it votes.
//! - [`divergence`]: a replica compares its history with a leader's before it follows that leader.
//! - [`digests`]: running replicas compare digests of their rows.
//!
//! A diverged replica is copied by [`quarantine`] before it is re-seeded, and [`salvage`] replays
//! the messages in the copy.

mod counter;
mod digests;
mod divergence;
mod monitor;
mod quarantine;
mod salvage;
mod state;
mod wire;

use std::sync::Arc;

use bytes::Bytes;
use heliograph_transport::NodeId;
use tokio::time::Instant;

use self::wire::{Request, Response};
pub(crate) use self::{
    digests::compare_periodically,
    divergence::{admits, has_diverged},
    monitor::{monitor, peer_connected},
    quarantine::save_copy,
    salvage::salvage,
    state::{Integrity, forget_counters},
};
use crate::{context::Context, delivery::Delivery, node_wire};

/// Serves a peer's request. Returns `None` for an unknown request or a replica that is not running.
pub(crate) async fn serve(
    context: Arc<Context>,
    delivery: Arc<Delivery>,
    from: NodeId,
    body: Bytes,
    deadline: Instant,
) -> Option<Bytes> {
    let response = match node_wire::decode(&body)? {
        Request::Counter { disk, counter } => {
            Response::Counter(counter::remember(&context, from, disk, counter))
        }
        Request::History { group, index } => {
            let group = context.group(group)?;
            Response::History(divergence::describe(&group, index).await?)
        }
        Request::Digests { group } => Response::Digests(context.group(group)?.core.digests()),
        Request::Salvage(action) => {
            Response::Salvage(salvage::run(&context, &delivery, action, deadline).await)
        }
    };
    // Responses have no envelope.
    Some(wire::encode(&response).slice(1..))
}
