//! The bytes of blobs: written to the replicas of their holder's shard, read from whichever has them, and
//! kept whole by each. `docs/adr/0014-blobs.md` says how and why; which blobs there are the rows say
//! ([`crate::machine::blobs`]).
//!
//! - [`write`]: seals and sends pieces, until a majority has them on disk.
//! - [`read`]: asks one replica after another.
//! - [`copy`]: does one and the other, for linked devices.
//! - [`server`]: answers both on the node of a replica.
//! - [`backend`]: what doors see of them.
//! - [`repair`]: fetches what a replica lacks, and removes what nobody holds.
//! - [`voter_change`]: lets nobody vote who lacks blobs.

mod backend;
mod copy;
mod read;
mod repair;
mod server;
mod shard_time;
mod voter_change;
mod wire;
mod write;

pub(crate) use self::{
    backend::ClusterBlobs,
    copy::copy,
    read::{BlobReadError, read, read_chunk},
    repair::{BlobRepairer, run_repair_loop, scrub},
    server::handle_rpc,
    shard_time::shard_time_ms,
    voter_change::prepare_voter_change,
    write::write,
};

use std::time::Duration;

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use crate::{metadata::group_placement::Replica, node::context::Context};

/// Between two rounds of questions to the same replicas.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// The nodes that have, or may have, a replica of `group` with a vote; this one first.
fn replica_nodes(context: &Context, group: GroupId) -> Vec<NodeId> {
    let Some(topology) = context.topology() else { return Vec::new() };
    let Some(placement) = topology.placement_of(group) else { return Vec::new() };
    let replicas = [&placement.voters[..], &placement.target, &placement.abandoned].concat();
    let mut nodes: Vec<NodeId> = Vec::with_capacity(replicas.len());
    for Replica { node, .. } in replicas {
        if !nodes.contains(&node) {
            nodes.push(node);
        }
    }
    nodes.sort_by_key(|node| *node != context.local_id());
    nodes
}
