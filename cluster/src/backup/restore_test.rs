use std::sync::Arc;

use heliograph_contracts::admin::BackupSnapshot;
use heliograph_storage::{
    Keyring, MemoryBlobDisk, MemoryBlobStore, MemoryLog, MemoryLogDisk, MemorySnapshotDisk,
    MemorySnapshots, RowsRead as _, RowsWrite as _,
};

use super::*;
use crate::{InitialMember, backup::BackupStats, topology::ClusterSettings};

const OLD_CLUSTER_ID: [u8; 16] = [1; 16];
const NEW_CLUSTER_ID: [u8; 16] = [2; 16];

fn node(id: u16) -> NodeId {
    NodeId(id)
}

/// A backup of a cluster of one node and two shards, whose shards hold a row.
fn sample_backup() -> (Manifest, MemorySnapshots) {
    let store = MemorySnapshots::open(&MemorySnapshotDisk::new()).unwrap();
    let rows = Arc::new(MemoryStore::open(&MemoryStateDisk::new()));
    let topology = Topology {
        version: 9,
        members: vec![Member::initial(node(1), "old:1".into(), String::new())],
        metadata: Placement::initial(&[node(1)]),
        shards: vec![Placement::initial(&[node(1)]); 2],
        settings: ClusterSettings { secret_key: [7; 32], ..ClusterSettings::default() },
        features: 1,
    };
    let mut groups = Vec::new();
    for group in 0..3 {
        let state = GroupState::open(rows.clone(), GroupId(group)).unwrap();
        let mut write = state.write();
        match group {
            0 => MetadataStateMachine::overwrite(&mut write, &topology),
            _ => write.put(b"row", "value".into()),
        }
        let last_applied = log_id(heliograph_storage::LogPosition { term: 5, index: 40 });
        let voters = [raft_id(node(1), 0)].into();
        let membership = forced_membership(&voters, &BTreeSet::new());
        write.set_applied(AppliedState::with_membership(last_applied, membership).encode());
        let frozen = write.freeze().unwrap();
        drop(write);
        let info = store.write(&state, frozen).unwrap();
        let bytes = store.read_chunk(&info, 0, MAX_SNAPSHOT_CHUNK_BYTES).unwrap();
        let (node, applied) = (node(1).0, hex::encode(&info.applied));
        let snapshot =
            BackupSnapshot { group, node, id: 1, term: 5, index: 40, applied, bytes: info.bytes };
        let blake3 = blake3::hash(&bytes).to_hex().to_string();
        let name = group_name(GroupId(group));
        groups.push(ManifestGroup {
            name,
            snapshot,
            blake3,
            stats: BackupStats::default(),
            blobs: 0,
        });
    }
    let manifest = Manifest {
        format: BACKUP_FORMAT,
        backup_id: "b".into(),
        release: "0".into(),
        cluster_id: hex::encode(OLD_CLUSTER_ID),
        started_ms: 1,
        finished_ms: 2,
        shards: 2,
        total: BackupStats::default(),
        notice: String::new(),
        groups,
    };
    (manifest, store)
}

fn config(node_id: u16, nodes: u16) -> Config {
    let member = |id| InitialMember::new(node(id), format!("new-{id}:1"));
    let mut config = Config::new(node(node_id), NEW_CLUSTER_ID, (1..=nodes).map(member).collect());
    config.replicas = if nodes < 3 { 1 } else { 3 };
    config
}

fn storages() -> (Stores, Arc<MemoryLog>) {
    let log = Arc::new(MemoryLog::new(MemoryLogDisk::new(), Box::new(|| {})));
    let storages = Stores {
        log: log.clone(),
        state: Arc::new(MemoryStore::open(&MemoryStateDisk::new())),
        snapshots: Arc::new(MemorySnapshots::open(&MemorySnapshotDisk::new()).unwrap()),
        blobs: Arc::new(MemoryBlobStore::open(&MemoryBlobDisk::new())),
        keys: Keyring::unencrypted(),
    };
    (storages, log)
}

/// Restores, on a disk that syncs at once.
async fn run_restore(
    manifest: &Manifest,
    store: &MemorySnapshots,
    config: &Config,
) -> Result<(RestoreSummary, Stores), RestoreError> {
    let (storages, log) = storages();
    let mut restoring = Box::pin(restore(manifest, store, None, config, &storages, |_| {}));
    let summary = loop {
        tokio::select! {
            biased; // the end first
            summary = &mut restoring => break summary?,
            () = tokio::task::yield_now() => {
                log.sync();
            }
        }
    };
    drop(restoring);
    Ok((summary, storages))
}

fn load_topology(storages: &Stores) -> Topology {
    let state = GroupState::open(Arc::clone(&storages.state), METADATA_GROUP).unwrap();
    MetadataStateMachine::load(&state.read()).unwrap().topology().cloned().unwrap()
}

#[tokio::test]
async fn nodes_restored_into_larger_cluster_agree_on_metadata() {
    let (manifest, store) = sample_backup();
    let (mut replica_counts, mut topologies) = ([0, 0], Vec::new());
    for node_id in 1..=5 {
        let (summary, storages) =
            run_restore(&manifest, &store, &config(node_id, 5)).await.unwrap();
        let metadata = load_topology(&storages);
        for shard in 0..2 {
            let group = GroupId(shard + 1);
            let log_state = storages.log.group(group);
            let state = GroupState::open(Arc::clone(&storages.state), group).unwrap();
            let has_replica = metadata.placement_of(group).unwrap().involves(node(node_id));
            assert_eq!(log_state.last.is_some(), has_replica);
            assert_eq!(state.read().get(b"row").unwrap().is_some(), has_replica);
            assert_eq!(state.read().get(b"\xff\xff\x04").unwrap().is_some(), has_replica);
            assert_eq!(storages.snapshots.current(group).is_some(), has_replica);
            replica_counts[shard as usize] += usize::from(has_replica);
        }
        let meta = storages.log.group(METADATA_GROUP);
        assert_eq!((meta.purged, meta.last.unwrap().index), (meta.last, 40));
        assert!(meta.last.unwrap().term > 5 && meta.vote.is_some());
        assert_eq!(summary.groups, storages.log.groups().len());
        topologies.push((metadata, meta.last));
    }
    assert_eq!(replica_counts, [3, 3]);
    assert!(topologies.windows(2).all(|pair| pair[0] == pair[1]));
    let metadata = &topologies[0].0;
    assert_eq!(
        (metadata.version, metadata.features, metadata.members.len()),
        (10, crate::SUPPORTED_FEATURES, 5)
    );
    assert_eq!((metadata.settings.secret_key, metadata.settings.replicas), ([7; 32], 3));
}

#[tokio::test]
async fn different_backups_or_member_lists_yield_different_terms() {
    let (manifest, store) = sample_backup();
    let other = Manifest { backup_id: "c".into(), ..manifest.clone() };
    let mut terms = BTreeSet::new();
    for (manifest, config) in
        [(&manifest, config(1, 1)), (&manifest, config(1, 3)), (&other, config(1, 1))]
    {
        let (_, storages) = run_restore(manifest, &store, &config).await.unwrap();
        terms.insert(storages.log.group(METADATA_GROUP).last.unwrap().term);
    }
    assert_eq!(terms.len(), 3, "{terms:?}");
}

#[tokio::test]
async fn incompatible_or_corrupt_backup_is_rejected() {
    let (manifest, store) = sample_backup();
    let single_node = config(1, 1);
    let restore_error =
        async |manifest: &Manifest| run_restore(manifest, &store, &single_node).await.unwrap_err();
    let same = Manifest { cluster_id: hex::encode(NEW_CLUSTER_ID), ..manifest.clone() };
    assert!(matches!(restore_error(&same).await, RestoreError::SameCluster));
    let newer = Manifest { format: BACKUP_FORMAT + 1, ..manifest.clone() };
    assert!(matches!(restore_error(&newer).await, RestoreError::UnsupportedFormat(_)));
    let mut truncated = manifest.clone();
    truncated.groups.pop();
    assert!(matches!(restore_error(&truncated).await, RestoreError::Corrupt { .. }));
    let mut swapped = manifest.clone();
    swapped.groups[2].blake3 = swapped.groups[1].blake3.clone();
    let error = restore_error(&swapped).await;
    assert!(error.to_string().contains("shard 1") && error.to_string().contains("BLAKE3"));
    let mut older = manifest.clone();
    older.groups[1].snapshot.applied.push_str("00");
    assert!(matches!(restore_error(&older).await, RestoreError::Corrupt { .. }));
}
