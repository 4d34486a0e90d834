//! Fills one node's stores from a backup.

use std::{collections::BTreeSet, sync::Arc};

use heliograph_cluster_api::admin::DesiredState;
use heliograph_storage::{
    BlobStore, GroupId, GroupState, MAX_SNAPSHOT_CHUNK_BYTES, MemoryRows, RowsWrite as _,
    SnapshotInfo, SnapshotStore,
};
use heliograph_transport::NodeId;

use super::{
    Manifest, ManifestGroup,
    error::{RestoreError, corrupt_error, map_storage_error, storage_error},
};
use crate::{
    Config, Stores,
    machine::ShardStateMachine,
    metadata::{
        MetadataStateMachine,
        features::SUPPORTED_FEATURES,
        group_ids::METADATA_GROUP,
        group_placement::Placement,
        member::ClusterMember,
        topology::{Restore, Topology},
    },
    process::pending_restore::PendingRestore,
    replication::raft::{AppliedState, GroupLog, forced_membership, log_id, position, raft_id},
};

/// Size in bits of the offset that a restore adds to every Raft term in the backup.
///
/// The offset is a hash of the backup id, the cluster id and the node id, so different restores
/// get different terms. With this size, two hashes are equal with a probability of 1 in 16 million.
const TERM_OFFSET_BITS: u32 = 24;

/// Restores all groups into the empty stores of `config.node`, which becomes their only voter.
///
/// The shards start a new epoch at `wall_ms`, the current time in milliseconds since 1970.
///
/// `blobs` holds the backup's blobs, if it has any. `on_progress` is called with the name of each
/// restored group. This function blocks the thread. If it fails or is interrupted, the stores are
/// unusable and must be emptied.
///
/// # Errors
/// Returns the errors of [`validate_restore`], [`RestoreError::NotEmpty`] if the stores contain
/// data, and [`RestoreError::UnsupportedFeatures`] if the backup needs a newer release. Returns
/// [`RestoreError::Corrupt`] if the backup does not match its manifest, and
/// [`RestoreError::Storage`] if a read or write fails.
pub async fn restore(
    manifest: &Manifest,
    backup: &SnapshotStore,
    blobs: Option<&dyn BlobStore>,
    config: &Config,
    stores: &Stores,
    wall_ms: u64,
    on_progress: impl Fn(&str),
) -> Result<(), RestoreError> {
    validate_restore(manifest, config)?;
    if !stores.log.groups().is_empty() {
        return Err(RestoreError::NotEmpty);
    }
    let plan = RestorePlan::new(manifest, backup, config)?;
    for entry in &manifest.groups {
        plan.restore_group(entry, config.node, (backup, blobs), stores, wall_ms).await?;
        on_progress(&entry.name);
    }
    let others = config.members.iter().filter(|member| member.id != config.node);
    let others = others.map(|member| (member.id, member.address.clone())).collect();
    let pending = PendingRestore { backup: backup_hash(manifest), others };
    pending.save(stores.log.as_ref()).await.map_err(map_storage_error(METADATA_GROUP))
}

/// Checks that the manifest is compatible with the new cluster's configuration. Writes nothing.
///
/// # Errors
/// Returns [`RestoreError::SameCluster`] if the cluster id is unchanged, and
/// [`RestoreError::Config`] if the configuration is invalid.
pub fn validate_restore(manifest: &Manifest, config: &Config) -> Result<(), RestoreError> {
    if hex::encode(config.cluster_id) == manifest.cluster_id {
        return Err(RestoreError::SameCluster);
    }
    own_member(config)?;
    Ok(config.validate()?)
}

/// Returns the member record of the node that is restored.
fn own_member(config: &Config) -> Result<ClusterMember, RestoreError> {
    let listed = config.members.iter().find(|member| member.id == config.node);
    let listed = listed.map(|member| (member.address.clone(), member.zone.clone()));
    let own = listed.or_else(|| Some((config.address.clone()?, config.zone.clone())));
    let (address, zone) = own.ok_or(RestoreError::NoAddress)?;
    Ok(ClusterMember::initial(config.node, address, zone))
}

/// Returns the hash by which nodes compare the backups that they were restored from.
fn backup_hash(manifest: &Manifest) -> u64 {
    first_bits(blake3::hash(manifest.backup_id.as_bytes()))
}

fn first_bits(hash: blake3::Hash) -> u64 {
    u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a BLAKE3 hash has 32 bytes"))
}

/// Returns the desired state that makes the other configured members join and copy the data.
///
/// It keeps those of the backup's `leader_zones` in which a configured member is. The new cluster
/// may run elsewhere, and could then never reach the others.
fn desired_state(config: &Config, leader_zones: &[String]) -> DesiredState {
    if config.members.len() < 2 {
        return DesiredState::default();
    }
    let nodes = config.members.iter().map(|member| member.id).chain([config.node]);
    let mut leader_zones = leader_zones.to_vec();
    leader_zones.retain(|zone| config.members.iter().any(|member| member.zone == *zone));
    DesiredState {
        replicas: Some(config.replicas),
        nodes: Some(nodes.map(|node| node.0).collect()),
        leader_zones: (!leader_zones.is_empty()).then_some(leader_zones),
        ..DesiredState::default()
    }
}

/// The topology of the restored cluster, and the number that is added to the backup's Raft terms.
struct RestorePlan {
    topology: Topology,
    /// The offset added to the Raft terms in the backup.
    term_offset: u64,
}

impl RestorePlan {
    fn new(
        manifest: &Manifest,
        backup: &SnapshotStore,
        config: &Config,
    ) -> Result<Self, RestoreError> {
        let shards = usize::from(manifest.shards);
        let group_ids = manifest.groups.iter().map(|entry| entry.snapshot.group);
        if !group_ids.eq(0..=u32::from(manifest.shards)) {
            return Err(corrupt_error(
                METADATA_GROUP,
                "the manifest does not list every shard exactly once",
            ));
        }
        let info = find_snapshot(&manifest.groups[0], backup)?;
        let old = read_topology(backup, &info)?;
        if old.features & !SUPPORTED_FEATURES != 0 {
            return Err(RestoreError::UnsupportedFeatures(old.features & !SUPPORTED_FEATURES));
        }
        if old.shards.len() != shards {
            return Err(corrupt_error(
                METADATA_GROUP,
                "the cluster metadata and the manifest disagree on the number of shards",
            ));
        }
        let mut hasher = blake3::Hasher::new();
        hasher.update(manifest.backup_id.as_bytes());
        hasher.update(&config.cluster_id);
        hasher.update(&config.node.0.to_be_bytes());
        let bits = first_bits(hasher.finalize());
        let desired = desired_state(config, old.leader_zones());
        let mut settings = old.settings;
        settings.replicas = config.replicas;
        let mut extensions = old.extensions.clone();
        extensions.desired = desired;
        extensions.scopes = Default::default();
        extensions.first_storage_id = None;
        extensions.restore =
            Some(Restore { backup: backup_hash(manifest), is_copying: config.replicas > 1 });
        // A backup can contain only a split that is still being prepared, which is abandoned.
        extensions.pending_split = None;
        extensions.removed.clear();
        let topology = Topology {
            version: old.version + 1,
            members: vec![own_member(config)?],
            metadata: Placement::initial(&[config.node]),
            shards: vec![Placement::initial(&[config.node]); shards],
            settings,
            // Enable all features that this release supports. That is safe because a restored
            // cluster cannot be downgraded to an earlier release.
            features: SUPPORTED_FEATURES,
            extensions,
        };
        Ok(Self { topology, term_offset: 1 + (bits >> (64 - TERM_OFFSET_BITS)) })
    }

    /// Restores one group into the stores of `node`, which becomes its only voter.
    async fn restore_group(
        &self,
        entry: &ManifestGroup,
        node: NodeId,
        (backup, blobs): (&SnapshotStore, Option<&dyn BlobStore>),
        stores: &Stores,
        wall_ms: u64,
    ) -> Result<(), RestoreError> {
        let group = GroupId(entry.snapshot.group);
        let info = verify_snapshot(entry, backup)?;
        let old =
            AppliedState::decode(&info.applied).map_err(|error| storage_error(group, error))?;
        let Some(old) = old.log_id else {
            return Err(corrupt_error(group, "the snapshot has no log position"));
        };
        let mut start = position(&old);
        start.term += self.term_offset;
        let start = log_id(start);
        let voter = raft_id(node, 0);
        let membership = forced_membership(&BTreeSet::from([voter]), &BTreeSet::new());
        let applied = AppliedState::with_membership(start, membership);
        let state =
            GroupState::open(Arc::clone(&stores.state), group).map_err(map_storage_error(group))?;
        backup.install(&state, &info).map_err(map_storage_error(group))?;
        let mut rows = state.write();
        match group {
            METADATA_GROUP => MetadataStateMachine::overwrite(&mut rows, &self.topology),
            _ => {
                let (limits, stores) =
                    (self.topology.settings.shard_config, (blobs, &*stores.blobs));
                super::blobs::restore_blobs(group, &mut rows, limits, entry.blobs, stores)?;
                ShardStateMachine::advance_seq_floor(&mut rows, wall_ms)
                    .map_err(map_storage_error(group))?;
            }
        }
        rows.set_applied(applied.encode());
        let frozen = rows.freeze().expect("no other checkpoint of this state is running");
        drop(rows);
        stores.snapshots.write(&state, frozen).map_err(map_storage_error(group))?;
        let log = GroupLog::new(Arc::clone(&stores.log), group, 0);
        log.initialize_at(voter, &start).await.map_err(|error| storage_error(group, error))
    }
}

/// Returns the features that were enabled in the cluster whose snapshots are in `backup`.
///
/// # Errors
/// Fails if the snapshot of the metadata group is missing or unreadable.
pub fn read_features(backup: &SnapshotStore) -> Result<u64, RestoreError> {
    let info = backup.current(METADATA_GROUP);
    let info = info.ok_or_else(|| corrupt_error(METADATA_GROUP, "the snapshot file is missing"))?;
    Ok(read_topology(backup, &info)?.features)
}

/// Reads the topology from a snapshot of the metadata group.
pub(super) fn read_topology(
    backup: &SnapshotStore,
    info: &SnapshotInfo,
) -> Result<Topology, RestoreError> {
    let mut rows = MemoryRows::default();
    backup
        .for_each_row(info, &mut |key, value| rows.put(key, value.to_vec().into()))
        .map_err(map_storage_error(METADATA_GROUP))?;
    let machine = MetadataStateMachine::load(&rows).map_err(map_storage_error(METADATA_GROUP))?;
    let topology = machine.topology().cloned();
    topology
        .ok_or_else(|| corrupt_error(METADATA_GROUP, "the snapshot contains no cluster metadata"))
}

/// Returns the backup's snapshot of a group, after checking its size and position against the
/// manifest.
fn find_snapshot(
    entry: &ManifestGroup,
    backup: &SnapshotStore,
) -> Result<SnapshotInfo, RestoreError> {
    let group = GroupId(entry.snapshot.group);
    let info = backup
        .current(group)
        .ok_or_else(|| corrupt_error(group, "the snapshot file is missing or damaged"))?;
    if info.bytes != entry.snapshot.bytes || hex::encode(&info.applied) != entry.snapshot.applied {
        return Err(corrupt_error(group, "the snapshot file does not match the manifest"));
    }
    Ok(info)
}

/// Returns the backup's snapshot of a group, after checking all of its bytes against the manifest.
///
/// # Errors
/// Returns [`RestoreError::Corrupt`] if the snapshot is missing or differs, and
/// [`RestoreError::Storage`] if it cannot be read.
pub fn verify_snapshot(
    entry: &ManifestGroup,
    backup: &SnapshotStore,
) -> Result<SnapshotInfo, RestoreError> {
    let info = find_snapshot(entry, backup)?;
    match hash_snapshot(backup, &info)? == entry.blake3 {
        true => Ok(info),
        false => {
            Err(corrupt_error(info.group, "the snapshot file does not match its BLAKE3 checksum"))
        }
    }
}

/// Returns the value of [`ManifestGroup::blake3`] for a snapshot.
///
/// # Errors
/// Fails if the snapshot cannot be read to its end.
pub fn hash_snapshot(backup: &SnapshotStore, info: &SnapshotInfo) -> Result<String, RestoreError> {
    let mut hasher = blake3::Hasher::new();
    let mut offset = 0;
    while offset < info.bytes {
        let chunk = backup.read_chunk(info, offset, MAX_SNAPSHOT_CHUNK_BYTES);
        let chunk = chunk.map_err(map_storage_error(info.group))?;
        if chunk.is_empty() {
            return Err(corrupt_error(info.group, "the snapshot file is truncated"));
        }
        hasher.update(&chunk);
        offset += chunk.len() as u64;
    }
    Ok(hasher.finalize().to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use heliograph_cluster_api::admin::BackupSnapshot;
    use heliograph_storage::{
        Keyring, MemoryBlobDisk, MemoryBlobStore, MemoryLog, MemoryLogDisk, MemorySnapshotDisk,
        MemoryStateDisk, MemoryStore, RowsRead as _, SnapshotStore,
    };

    use super::*;
    use crate::group_name;
    use crate::{
        InitialMember, metadata::settings::ClusterSettings, recovery::backup::BackupStats,
    };

    const OLD_CLUSTER_ID: [u8; 16] = [1; 16];
    const NEW_CLUSTER_ID: [u8; 16] = [2; 16];

    fn node(id: u16) -> NodeId {
        NodeId(id)
    }

    /// Returns a backup of a single-node cluster with two shards of one row each.
    fn sample_backup() -> (Manifest, SnapshotStore) {
        let store = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
        let rows = Arc::new(MemoryStore::open(&MemoryStateDisk::new()));
        let topology = Topology {
            version: 9,
            members: vec![ClusterMember::initial(node(1), "old:1".into(), String::new())],
            metadata: Placement::initial(&[node(1)]),
            shards: vec![Placement::initial(&[node(1)]); 2],
            settings: ClusterSettings { digest_key: [7; 32], ..ClusterSettings::default() },
            features: 1,
            extensions: Default::default(),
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
            let snapshot = BackupSnapshot {
                group,
                node,
                id: 1,
                term: 5,
                index: 40,
                applied,
                bytes: info.bytes,
            };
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
            format: 3,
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
        let mut config =
            Config::new(node(node_id), NEW_CLUSTER_ID, (1..=nodes).map(member).collect());
        config.replicas = if nodes < 3 { 1 } else { 3 };
        config
    }

    fn new_stores() -> (Stores, Arc<MemoryLog>) {
        let log = Arc::new(MemoryLog::new(MemoryLogDisk::new(), Box::new(|| {})));
        let stores = Stores {
            log: log.clone(),
            state: Arc::new(MemoryStore::open(&MemoryStateDisk::new())),
            snapshots: Arc::new(SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap()),
            blobs: Arc::new(MemoryBlobStore::open(&MemoryBlobDisk::new())),
            keys: Keyring::unencrypted(),
        };
        (stores, log)
    }

    /// Runs a restore into in-memory stores whose log syncs immediately.
    async fn run_restore(
        manifest: &Manifest,
        store: &SnapshotStore,
        config: &Config,
    ) -> Result<Stores, RestoreError> {
        let (stores, log) = new_stores();
        let mut restoring = Box::pin(restore(manifest, store, None, config, &stores, 3, |_| {}));
        loop {
            tokio::select! {
                biased; // Check whether the restore has finished before syncing the log again.
                result = &mut restoring => break result?,
                () = tokio::task::yield_now() => {
                    log.sync();
                }
            }
        }
        drop(restoring);
        Ok(stores)
    }

    fn load_topology(stores: &Stores) -> Topology {
        let state = GroupState::open(Arc::clone(&stores.state), METADATA_GROUP).unwrap();
        MetadataStateMachine::load(&state.read()).unwrap().topology().cloned().unwrap()
    }

    #[tokio::test]
    async fn restored_node_is_the_only_voter_of_every_group() {
        let (manifest, store) = sample_backup();
        let stores = run_restore(&manifest, &store, &config(2, 5)).await.unwrap();
        for group in [GroupId(1), GroupId(2)] {
            let state = GroupState::open(Arc::clone(&stores.state), group).unwrap();
            assert!(stores.log.group(group).last.is_some());
            assert!(state.read().get(b"row").unwrap().is_some());
            assert!(state.read().get(b"\xff\xff\x04").unwrap().is_some());
            assert!(stores.snapshots.current(group).is_some());
        }
        let meta = stores.log.group(METADATA_GROUP);
        assert_eq!((meta.purged, meta.last.unwrap().index), (meta.last, 40));
        assert!(meta.last.unwrap().term > 5 && meta.vote.is_some());
        let metadata = load_topology(&stores);
        assert!(metadata.placements().all(|(_, it)| it.voter_nodes() == [node(2)]));
        assert!(metadata.is_copying_restore());
        assert_eq!(metadata.extensions.desired.nodes, Some((1..=5).collect()));
        assert_eq!(
            (metadata.version, metadata.features, metadata.members.len()),
            (10, crate::SUPPORTED_FEATURES, 1)
        );
        assert_eq!((metadata.settings.digest_key, metadata.settings.replicas), ([7; 32], 3));
        assert_eq!(PendingRestore::load(stores.log.as_ref()).unwrap().others.len(), 4);
    }

    #[tokio::test]
    async fn unused_restore_is_not_a_survivor_of_a_lost_quorum() {
        use crate::recovery::quorum_recovery::{RecoveryError, Survivor, survey};

        let (manifest, store) = sample_backup();
        let stores = run_restore(&manifest, &store, &config(2, 3)).await.unwrap();
        let result = survey(&[Survivor { node: node(2), stores }]).await;
        assert!(matches!(result, Err(RecoveryError::UnusedRestore(_))), "{result:?}");
    }

    #[test]
    fn restored_cluster_keeps_the_leader_zones_that_it_has() {
        let (mut config, old) = (config(1, 3), ["c", "b", "a"].map(str::to_owned));
        assert_eq!(desired_state(&config, &old).leader_zones, None);
        config.members[0].zone = "a".to_owned();
        config.members[1].zone = "c".to_owned();
        assert_eq!(desired_state(&config, &old).leader_zones.unwrap(), ["c", "a"]);
    }

    #[tokio::test]
    async fn different_backups_or_nodes_yield_different_terms() {
        let (manifest, store) = sample_backup();
        let other = Manifest { backup_id: "c".into(), ..manifest.clone() };
        let mut terms = BTreeSet::new();
        for (manifest, config) in
            [(&manifest, config(1, 3)), (&manifest, config(2, 3)), (&other, config(1, 3))]
        {
            let stores = run_restore(manifest, &store, &config).await.unwrap();
            terms.insert(stores.log.group(METADATA_GROUP).last.unwrap().term);
        }
        assert_eq!(terms.len(), 3, "{terms:?}");
    }

    #[tokio::test]
    async fn incompatible_or_corrupt_backup_is_rejected() {
        let (manifest, store) = sample_backup();
        let single_node = config(1, 1);
        let restore_error = async |manifest: &Manifest| {
            run_restore(manifest, &store, &single_node).await.unwrap_err()
        };
        let same = Manifest { cluster_id: hex::encode(NEW_CLUSTER_ID), ..manifest.clone() };
        assert!(matches!(restore_error(&same).await, RestoreError::SameCluster));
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
}
