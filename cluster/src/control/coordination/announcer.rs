//! Announces the cluster to its oldest member while that member is silent.
//!
//! The configuration of an initial member lists only the other initial members. If the cluster has
//! grown and all initial members lose their disks, they cannot know that the cluster exists. A
//! bootstrap needs every initial member, so it is enough to inform the oldest member.

use std::{sync::Arc, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::time::{Instant, sleep};

use crate::{
    metadata::member::MemberState,
    process::Process,
    replication::membership::Membership,
    rpc::{call_as_guest, join::Announcement},
};

/// Time for which a node that knows no other node waits for an announcement before it creates a
/// cluster. It covers an announcement that times out, the pause, and the next announcement.
pub(super) const ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(3);
/// Average pause between two announcements of one member of a small cluster.
const INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for one announcement. It allows for four round trips between continents.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// Number of members that announce at the full rate. In a larger cluster, each member pauses longer,
/// so that the receiver's load stays the same.
const FULL_RATE_MEMBERS: usize = 8;

/// Sends announcements whenever the oldest member is silent. Never returns.
pub(crate) async fn run(process: Arc<Process>, membership: Arc<Membership>) {
    let mut rng = SmallRng::seed_from_u64(process.boot_id);
    loop {
        let slowdown = membership.node_count().div_ceil(FULL_RATE_MEMBERS).max(1) as f64;
        sleep(INTERVAL.mul_f64(slowdown * rng.random_range(0.5..1.5))).await;
        if let Some((address, announcement)) = next_announcement(&membership) {
            let deadline = Instant::now() + TIMEOUT;
            // The receiver is usually down, which the failure detector already reports.
            let _ = call_as_guest(&*membership.network, &address, &announcement, deadline).await;
        }
    }
}

/// Returns the address of the oldest member and the announcement for it, if that member is silent.
fn next_announcement(membership: &Membership) -> Option<(String, Announcement)> {
    let topology = membership.topology()?;
    let own = topology.member(membership.local_id())?;
    // The topology lists the members in the order in which they joined.
    let oldest = topology.members.first().filter(|oldest| oldest.id != own.id)?;
    if own.state == MemberState::Leaving || membership.is_live_peer(oldest.id) {
        return None;
    }
    let first_storage_id = topology.extensions.first_storage_id?;
    Some((oldest.address.clone(), Announcement { address: own.address.clone(), first_storage_id }))
}
