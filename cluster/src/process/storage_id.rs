//! The storage id, a random id that identifies a node's data directory.
//!
//! The id is stored in the log store, so a node that loses its log also loses the id. The metadata
//! group records the id when it admits the node.
//!
//! The id is stored together with the recovery generation, which is 0 until a quorum recovery
//! raises it. Nodes with different generations refuse each other's connections.
//!
//! The log store holds two copies, under two reserved group ids. If one group has corrupt records,
//! it must be deleted before it can be written again. The second copy preserves the values during
//! that repair.

use heliograph_cluster_api::Env;
use heliograph_storage::{Error, GroupId};

use crate::{config::Stores, runtime::write_durably};

/// The two reserved group ids under which the log store keeps the id of the data directory, in
/// place of a Raft vote. They are the highest 20-bit ids, far above the id of any shard.
pub(crate) const STORAGE_ID_GROUPS: [GroupId; 2] = [GroupId(0xF_FFFF), GroupId(0xF_FFFE)];

/// Loads the storage id, or generates one for a new disk. The id is durable when this function
/// returns.
pub(crate) async fn load_or_create(stores: &Stores, env: &Env) -> Result<[u8; 16], Error> {
    let id = load(stores).unwrap_or_else(|| {
        let mut id = [0; 16];
        env.entropy.fill(&mut id);
        id
    });
    save(stores, id, generation(stores)).await?;
    Ok(id)
}

/// Stores the storage id and the recovery generation durably.
pub(crate) async fn save(stores: &Stores, id: [u8; 16], generation: u32) -> Result<(), Error> {
    let log = stores.log.as_ref();
    // Write the two copies one at a time, so that at least one copy always exists.
    for group in STORAGE_ID_GROUPS {
        if stores.log.corruption(group).is_some() {
            write_durably(log, |log, done| log.drop_group(group, done)).await?;
        }
        if read_copy(stores, group) != Some((id, generation)) {
            let bytes = [id.as_slice(), generation.to_be_bytes().as_slice()].concat().into();
            write_durably(log, |log, done| log.save_vote(group, bytes, done)).await?;
        }
    }
    Ok(())
}

/// Returns the storage id, or `None` for a new disk.
pub(crate) fn load(stores: &Stores) -> Option<[u8; 16]> {
    STORAGE_ID_GROUPS.into_iter().find_map(|group| read_copy(stores, group)).map(|(id, _)| id)
}

/// Returns the recovery generation. After a crash, one copy may still have the previous value.
pub(crate) fn generation(stores: &Stores) -> u32 {
    let copies = STORAGE_ID_GROUPS.into_iter().filter_map(|group| read_copy(stores, group));
    copies.map(|(_, generation)| generation).max().unwrap_or(0)
}

fn read_copy(stores: &Stores, group: GroupId) -> Option<([u8; 16], u32)> {
    let bytes = stores.log.group(group).vote?;
    let (id, generation) = bytes.split_first_chunk::<16>()?;
    Some((*id, u32::from_be_bytes(generation.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc};

    use heliograph_storage::{
        FileBlobStore, Keyring, LogExpectations, SegmentLog, SegmentLogConfig, SledConfig,
        SledStore, SnapshotStore,
    };

    use super::*;

    fn open_stores(dir: &Path, expectations: LogExpectations) -> Stores {
        let mut config = SegmentLogConfig::new(dir.join("log"), 7);
        config.expectations = expectations;
        let (log, _) = SegmentLog::open(config).unwrap();
        let (state, _) = SledStore::open(&dir.join("state"), SledConfig::default()).unwrap();
        let snapshots = SnapshotStore::open(&dir.join("snapshots")).unwrap();
        let keys = Keyring::unencrypted();
        Stores {
            log: Arc::new(log),
            state: Arc::new(state),
            snapshots: Arc::new(snapshots),
            blobs: Arc::new(FileBlobStore::open(&dir.join("blobs")).unwrap()),
            keys,
        }
    }

    #[tokio::test]
    async fn storage_id_survives_corruption_of_its_records() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::system();
        let open = |expectations| open_stores(dir.path(), expectations);
        let first = open(LogExpectations::default());
        let id = load_or_create(&first, &env).await.unwrap();
        assert_eq!(load_or_create(&first, &env).await.unwrap(), id);
        save(&first, id, 7).await.unwrap();
        drop(first);
        // Simulate corruption of the last log segment. To do so, reopen the log and expect more
        // records than exist for both copies of the storage id.
        let mut expectations = LogExpectations::default();
        expectations.min_records.extend(STORAGE_ID_GROUPS.map(|group| (group, 1_000)));
        let corrupt = open(expectations);
        assert!(STORAGE_ID_GROUPS.iter().all(|group| corrupt.log.corruption(*group).is_some()));
        assert_eq!(load_or_create(&corrupt, &env).await.unwrap(), id);
        assert!(STORAGE_ID_GROUPS.iter().all(|group| corrupt.log.corruption(*group).is_none()));
        drop(corrupt);
        let reopened = open(LogExpectations::default());
        assert_eq!(load_or_create(&reopened, &env).await.unwrap(), id);
        assert_eq!(generation(&reopened), 7);
    }
}
