//! Replication, reading and repair of blobs: files and messages that are too large for the Raft
//! log.
//!
//! A blob is written to the replicas of its owner's shard and read from any replica that has it.
//! The shard's rows record which blobs exist ([`crate::machine::blobs`]).
//! `docs/design/storage.md#blobs` explains the design. All blob requests are idempotent, and use
//! the bulk connection.
//!
//! - `write`: encrypts chunks and sends them until a majority has them on disk.
//! - `read`: tries one replica after another, starting with the nearest.
//! - `local`: the blob files on this node's disk, and the requests that store and read a chunk.
//! - `pending_writes`: the chunks that this node is still writing.
//! - `server`: the requests about whole blobs, and the way to send a request to all replicas.
//! - `backend`: the `BlobService` that frontends use.
//! - `repair`: fetches missing blobs and deletes unreferenced ones.
//! - `shard_time`: estimates shard time, to set the deadline of an upload.
//! - `voter_change`: keeps a replica that lacks blobs from becoming a voter.

mod backend;
mod deleted;
pub(crate) mod local;
mod pending_writes;
mod read;
mod repair;
pub(crate) mod server;
mod shard_time;
mod voter_change;
mod write;

pub(crate) use self::{
    backend::ClusterBlobs,
    local::LocalBlobs,
    read::{BlobLocation, BlobReadError, BlobReader},
    repair::BlobRepairer,
    server::BlobServer,
    shard_time::ShardTimeEstimator,
    write::BlobWriter,
};

use std::time::Duration;

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use crate::{metadata::group_placement::Replica, replication::membership::Membership};

/// Delay between two rounds of requests to the same replicas.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Maximum number of concurrent chunk uploads for clients, and separately of downloads. Each takes
/// about 3 MiB of memory while it is encrypted and sent.
const MAX_CONCURRENT_TRANSFERS: usize = 24;

/// Round-trip times are compared in steps of 5 ms. The nodes of a LAN then count as equally near,
/// so that reads do not all go to one of them.
const DISTANCE_STEP_MS: u128 = 5;

/// Returns the nodes that have, or may have, a voting replica of `group`. The local node comes
/// first, then the connected nodes of its zone, and then the other nodes by their distance.
fn replica_nodes(membership: &Membership, group: GroupId) -> Vec<NodeId> {
    let Some(topology) = membership.topology() else { return Vec::new() };
    let Some(placement) = topology.placement_of(group) else { return Vec::new() };
    let replicas = [&placement.voters[..], &placement.target, &placement.abandoned].concat();
    let mut nodes: Vec<NodeId> = Vec::with_capacity(replicas.len());
    for Replica { node, .. } in replicas {
        if !nodes.contains(&node) {
            nodes.push(node);
        }
    }
    let zone = |node| topology.member(node).map(|member| &member.zone);
    let local = membership.local_id();
    nodes.sort_by_cached_key(|&node| {
        let round_trip = membership.network.round_trip_time(node);
        let distance = round_trip.map(|time| time.minimum.as_millis() / DISTANCE_STEP_MS);
        (node != local, distance.is_none(), zone(node) != zone(local), distance)
    });
    nodes
}
