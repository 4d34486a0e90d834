//! The bytes of blobs: written to the replicas of their holder's shard, read from whichever has them, and
//! kept whole by each. `docs/adr/0014-blobs.md` says how and why; which blobs there are the rows say
//! ([`crate::machine::blobs`]).
//!
//! - [`write`]: seals and sends pieces, until a majority has them on disk.
//! - [`read`]: asks one replica after another.
//! - [`copy`]: does one and the other, for linked devices.
//! - [`shelf`]: answers both on the node of a replica.
//! - [`port`]: what doors see of them.
//! - [`keeper`]: fetches what a replica lacks, and removes what nobody holds.
//! - [`voters`]: lets nobody vote who lacks blobs.

mod copy;
mod keeper;
mod lease;
mod port;
mod read;
mod shelf;
mod voters;
mod wire;
mod write;

pub(crate) use self::{
    copy::copy,
    keeper::{BlobRepairer, run_repair_loop, scrub},
    lease::shard_time_ms,
    port::ClusterBlobs,
    read::{BlobReadError, read, read_chunk},
    shelf::handle_rpc,
    voters::prepare_voter_change,
    write::write,
};

use std::time::Duration;

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use crate::{context::Context, replica::Replica};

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
