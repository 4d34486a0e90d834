//! The request that finds the entity rows of the owners whose data is deleted.

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::entities::{Deletion, MAX_OWNED_ROWS, OwnedPage};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    machine::{
        LedgerAccount,
        entities::owned::{self, next_slot},
    },
    messaging::{
        devices::admin::read_usage,
        leader::{
            Leader,
            led_shards::{LeaderError, LeaderResult, storage_error},
        },
        routing::{ShardRequest, Target},
    },
    model::Slot,
    rpc::Call,
};

/// Number of rows after which a page ends. Its keys then have at most 1 MiB.
const PAGE_ROWS: usize = 8 * MAX_OWNED_ROWS;
/// Time after which a page ends, well before the deadline of an operator's request.
const SEARCH_TIME: Duration = Duration::from_secs(1);

/// Searches the ledger of one shard, from the cursor `from`.
///
/// No index lists rows by owner, because every write would pay for it. The search reads only the
/// small charge rows, and skips a shard in which the owners have nothing.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct FindOwnedRows {
    pub(crate) deletion: Deletion,
    pub(crate) from: Bytes,
}

impl ShardRequest for FindOwnedRows {
    const NAME: &str = "FindOwnedRows";
    type Response = OwnedPage;

    fn target(&self) -> Target {
        Target::Slot(owned::cursor_slot(&self.from))
    }

    async fn handle(self, leader: &Leader, _: Call) -> LeaderResult<OwnedPage> {
        let Self { deletion, from } = self;
        let (shard, fence) = leader.shards.require_slot_leader(owned::cursor_slot(&from))?;
        let topology = leader.shards.topology().ok_or(LeaderError::NotReady)?;
        let last_slot = Slot(topology.slots(fence.shard).end - 1);
        let accounts: Vec<_> = match &deletion {
            Deletion::Ban(devices) => devices.iter().copied().map(LedgerAccount::user).collect(),
            Deletion::Device(device) => vec![LedgerAccount::user(*device)],
            Deletion::Prune { network, .. } => vec![LedgerAccount::network(*network)],
        };
        if read_usage(&shard, &accounts).await?.iter().all(|usage| usage.is_empty()) {
            return Ok(OwnedPage { entities: Vec::new(), next: next_slot(last_slot) });
        }
        let mut page = OwnedPage { entities: Vec::new(), next: Some(from) };
        let (until, mut found) = (Instant::now() + SEARCH_TIME, 0);
        while let Some(from) = page.next.take_if(|from| {
            owned::cursor_slot(from) <= last_slot && found < PAGE_ROWS && Instant::now() < until
        }) {
            let step = shard.read(|rows| owned::search(rows, &deletion, &from, &mut page));
            found += step.map_err(storage_error)?;
            tokio::task::yield_now().await;
        }
        Ok(page)
    }
}
