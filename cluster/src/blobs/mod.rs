//! Replication, reading and repair of blob data.
//!
//! A blob is written to the replicas of its owner's shard and read from any replica that has it.
//! The shard's rows record which blobs exist ([`crate::machine::blobs`]). `docs/adr/0014-blobs.md`
//! explains the design.
//!
//! - `write`: encrypts chunks and sends them until a majority has them on disk.
//! - `read`: tries one replica after another.
//! - `copy`: copies a blob to another shard, for linked devices.
//! - `server`, `wire`: the blob RPCs between nodes.
//! - `backend`: the `BlobService` that frontends use.
//! - `repair`: fetches missing blobs and deletes unreferenced ones.
//! - `shard_time`: estimates shard time for upload leases.
//! - `voter_change`: keeps a replica that lacks blobs from becoming a voter.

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

/// Delay between two rounds of requests to the same replicas.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Returns the nodes that have, or may have, a voting replica of `group`. The local node comes
/// first.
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
