//! Makes one node's stores out of a backup.

use std::{collections::BTreeSet, sync::Arc};

use heliograph_storage::{
    BlobStore, GroupId, GroupState, MAX_SNAPSHOT_CHUNK_BYTES, MemoryStateDisk, MemoryStore,
    SnapshotInfo, SnapshotStore,
};
use heliograph_transport::NodeId;
use serde::Serialize;

use super::{BACKUP_FORMAT, Manifest, ManifestGroup};
use crate::{
    Config, ConfigError, Stores,
    integrity::inspect::group_name,
    machine::ShardStateMachine,
    metadata::{
        MetadataStateMachine, features::SUPPORTED_FEATURES, group_ids::METADATA_GROUP,
        group_placement::Placement, member::Member, topology::Topology,
    },
    placement,
    raft::{AppliedState, GroupLog, forced_membership, log_id, position, raft_id},
};

/// How far above the backup's terms those of the new cluster may begin: 24 bits of a hash of what
/// it is made of. Nodes that are made of something else are told by their terms, except for one
/// in sixteen million.
const TERM_OFFSET_BITS: u32 = 24;

/// Why nothing was restored, or not all of it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The manifest is of another release's making.
    #[error(
        "the backup has format {0}, this release reads format {BACKUP_FORMAT}: use the release that wrote it, or a newer one"
    )]
    UnsupportedFormat(u32),
    /// The cluster did what this process does not know.
    #[error(
        "the backup is of a cluster with features {0:#x}, which this release does not know: use the release that wrote it, or a newer one"
    )]
    UnsupportedFeatures(u64),
    /// The new cluster has the old one's id.
    #[error(
        "the new cluster has the id of the one that the backup was taken from: nodes and clients must not take one for the other; give it an id and certificates of its own (`heliograph init-tls`)"
    )]
    SameCluster,
    /// The configuration does not fit.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// There is something already.
    #[error("the data directory is not empty: restore into an empty one")]
    NotEmpty,
    /// A group of the manifest is not there, or it is another.
    #[error("the backup is damaged: {group}: {reason}")]
    Corrupt {
        /// `meta` or `shard 3`.
        group: String,
        /// What is wrong.
        reason: &'static str,
    },
    /// The backup cannot be read, or the node's stores cannot be written.
    #[error("{group}")]
    Storage {
        /// `meta` or `shard 3`.
        group: String,
        /// Why.
        source: std::io::Error,
    },
}

/// What came of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RestoreSummary {
    /// The node.
    pub node: NodeId,
    /// How many groups it holds now.
    pub groups: usize,
    /// The messages in the shards it holds.
    #[serde(rename = "messages_here")]
    pub local_messages: u64,
}

/// Makes the stores of `config.node`, which must be empty, out of a backup: of the registry and of
/// all shards that the new cluster places on it. `blobs` are those that lie beside the groups, if any do.
/// `progress` hears of each group that is done.
/// Blocks; where it fails or is interrupted the stores are of no use and must be emptied.
///
/// # Errors
/// See [`RestoreError`].
pub async fn restore(
    manifest: &Manifest,
    backup: &dyn SnapshotStore,
    blobs: Option<&dyn BlobStore>,
    config: &Config,
    storages: &Stores,
    on_progress: impl Fn(&str),
) -> Result<RestoreSummary, RestoreError> {
    validate_restore(manifest, config)?;
    if !storages.log.groups().is_empty() {
        return Err(RestoreError::NotEmpty);
    }
    let plan = RestorePlan::new(manifest, backup, config)?;
    let mut summary = RestoreSummary { node: config.node, groups: 0, local_messages: 0 };
    for entry in &manifest.groups {
        let group = GroupId(entry.snapshot.group);
        let Some(placement) = plan.topology.placement_of(group) else {
            return Err(corrupt_error(group, "the manifest names a group too many"));
        };
        if !placement.involves(config.node) {
            continue;
        }
        plan.restore_group(entry, placement, (backup, blobs), storages).await?;
        summary.groups += 1;
        summary.local_messages += entry.stats.messages;
        on_progress(&entry.name);
    }
    Ok(summary)
}

/// Whether the backup and the new cluster's configuration fit, as far as the manifest tells.
///
/// # Errors
/// Those of [`restore`], before anything is written.
pub fn validate_restore(manifest: &Manifest, config: &Config) -> Result<(), RestoreError> {
    if manifest.format != BACKUP_FORMAT {
        return Err(RestoreError::UnsupportedFormat(manifest.format));
    }
    if hex::encode(config.cluster_id) == manifest.cluster_id {
        return Err(RestoreError::SameCluster);
    }
    Ok(config.validate()?)
}

/// What all nodes of the new cluster agree on.
struct RestorePlan {
    topology: Topology,
    /// Added to the terms of the backup.
    term_offset: u64,
}

impl RestorePlan {
    fn new(
        manifest: &Manifest,
        backup: &dyn SnapshotStore,
        config: &Config,
    ) -> Result<Self, RestoreError> {
        let shards = usize::from(manifest.shards);
        let group_ids = manifest.groups.iter().map(|entry| entry.snapshot.group);
        if !group_ids.eq(0..=u32::from(manifest.shards)) {
            return Err(corrupt_error(
                METADATA_GROUP,
                "the manifest does not name every shard once",
            ));
        }
        let info = find_snapshot(&manifest.groups[0], backup)?;
        let rows =
            GroupState::open(Arc::new(MemoryStore::open(&MemoryStateDisk::new())), METADATA_GROUP);
        let rows = rows.map_err(map_storage_error(METADATA_GROUP))?;
        backup.install(&rows, &info).map_err(map_storage_error(METADATA_GROUP))?;
        let machine =
            MetadataStateMachine::load(&rows.read()).map_err(map_storage_error(METADATA_GROUP))?;
        let old = machine.topology().cloned();
        let old = old.ok_or_else(|| corrupt_error(METADATA_GROUP, "it holds no registry"))?;
        if old.features & !SUPPORTED_FEATURES != 0 {
            return Err(RestoreError::UnsupportedFeatures(old.features & !SUPPORTED_FEATURES));
        }
        if old.shards.len() != shards {
            return Err(corrupt_error(METADATA_GROUP, "its registry has another number of shards"));
        }
        let node_zones = config.members.iter().map(|member| (member.id, member.zone.clone()));
        let mut node_zones: Vec<(NodeId, String)> = node_zones.collect();
        node_zones.sort_unstable();
        let nodes: Vec<NodeId> = node_zones.iter().map(|(id, _)| *id).collect();
        let mut members = config.members.clone();
        members.sort_unstable_by_key(|member| member.id);
        let mut hasher = blake3::Hasher::new();
        hasher.update(manifest.backup_id.as_bytes());
        hasher.update(&config.cluster_id);
        hasher.update(&[config.replicas]);
        hasher.update(&SUPPORTED_FEATURES.to_be_bytes());
        for member in &members {
            hasher
                .update(format!("{}\n{}\n{}\n", member.id, member.address, member.zone).as_bytes());
        }
        let hash = hasher.finalize();
        let bits = u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("32 bytes"));
        let placements =
            placement::initial_placement(&node_zones, manifest.shards, config.replicas);
        let to_member =
            |m: &crate::InitialMember| Member::initial(m.id, m.address.clone(), m.zone.clone());
        let mut settings = old.settings;
        settings.replicas = config.replicas;
        let topology = Topology {
            version: old.version + 1,
            members: members.iter().map(to_member).collect(),
            metadata: Placement::initial(&nodes),
            shards: placements.iter().map(|nodes| Placement::initial(nodes)).collect(),
            settings,
            // A new cluster has no release to go back to.
            features: SUPPORTED_FEATURES,
        };
        Ok(Self { topology, term_offset: 1 + (bits >> (64 - TERM_OFFSET_BITS)) })
    }

    /// Brings one group to the node's stores.
    async fn restore_group(
        &self,
        entry: &ManifestGroup,
        placement: &Placement,
        (backup, blobs): (&dyn SnapshotStore, Option<&dyn BlobStore>),
        storages: &Stores,
    ) -> Result<(), RestoreError> {
        let group = GroupId(entry.snapshot.group);
        let info = find_snapshot(entry, backup)?;
        verify_digest(entry, backup, &info)?;
        let old =
            AppliedState::decode(&info.applied).map_err(|error| storage_error(group, error))?;
        let Some(old) = old.log_id else { return Err(corrupt_error(group, "it has no position")) };
        let mut start = position(&old);
        start.term += self.term_offset;
        let start = log_id(start);
        let voters: BTreeSet<u64> = placement
            .target
            .iter()
            .map(|replica| raft_id(replica.node, replica.incarnation))
            .collect();
        let applied =
            AppliedState::with_membership(start, forced_membership(&voters, &BTreeSet::new()));
        let state = GroupState::open(Arc::clone(&storages.state), group)
            .map_err(map_storage_error(group))?;
        backup.install(&state, &info).map_err(map_storage_error(group))?;
        let mut rows = state.write();
        match group {
            METADATA_GROUP => MetadataStateMachine::overwrite(&mut rows, &self.topology),
            _ => {
                let (limits, stores) =
                    (self.topology.settings.shard_config, (blobs, &*storages.blobs));
                super::blobs::restore_blobs(group, &mut rows, limits, entry.blobs, stores)?;
                ShardStateMachine::advance_seq_floor(&mut rows)
                    .map_err(map_storage_error(group))?;
            }
        }
        rows.set_applied(applied.encode());
        let frozen = rows.freeze().expect("nobody else has these rows");
        drop(rows);
        storages.snapshots.write(&state, frozen).map_err(map_storage_error(group))?;
        let leader = placement.target.first().map_or(0, |first| raft_id(first.node, 0));
        let log = GroupLog::new(Arc::clone(&storages.log), group, 0);
        log.initialize_at(leader, &start).await.map_err(|error| storage_error(group, error))
    }
}

/// The backup's copy of a group, if it is the one that the manifest names.
fn find_snapshot(
    entry: &ManifestGroup,
    backup: &dyn SnapshotStore,
) -> Result<SnapshotInfo, RestoreError> {
    let group = GroupId(entry.snapshot.group);
    let info =
        backup.current(group).ok_or_else(|| corrupt_error(group, "its file is not there"))?;
    if info.bytes != entry.snapshot.bytes || hex::encode(&info.applied) != entry.snapshot.applied {
        return Err(corrupt_error(group, "its file is not the one that the manifest names"));
    }
    Ok(info)
}

fn verify_digest(
    entry: &ManifestGroup,
    backup: &dyn SnapshotStore,
    info: &SnapshotInfo,
) -> Result<(), RestoreError> {
    let mut hasher = blake3::Hasher::new();
    let mut offset = 0;
    while offset < info.bytes {
        let chunk = backup.read_chunk(info, offset, MAX_SNAPSHOT_CHUNK_BYTES);
        let chunk = chunk.map_err(map_storage_error(info.group))?;
        if chunk.is_empty() {
            return Err(corrupt_error(info.group, "its file ends early"));
        }
        hasher.update(&chunk);
        offset += chunk.len() as u64;
    }
    match hasher.finalize().to_hex().as_str() == entry.blake3 {
        true => Ok(()),
        false => Err(corrupt_error(info.group, "its file is not what was written (BLAKE3)")),
    }
}

pub(super) fn map_storage_error(
    group: GroupId,
) -> impl Fn(heliograph_storage::Error) -> RestoreError {
    move |error| storage_error(group, std::io::Error::other(error))
}

fn storage_error(group: GroupId, source: std::io::Error) -> RestoreError {
    RestoreError::Storage { group: group_name(group), source }
}

pub(super) fn corrupt_error(group: GroupId, reason: &'static str) -> RestoreError {
    RestoreError::Corrupt { group: group_name(group), reason }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use heliograph_cluster_api::admin::BackupSnapshot;
    use heliograph_storage::{
        Keyring, MemoryBlobDisk, MemoryBlobStore, MemoryLog, MemoryLogDisk, MemorySnapshotDisk,
        MemorySnapshots, RowsRead as _, RowsWrite as _,
    };

    use super::*;
    use crate::{InitialMember, backup::BackupStats, metadata::topology::ClusterSettings};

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
        let mut config =
            Config::new(node(node_id), NEW_CLUSTER_ID, (1..=nodes).map(member).collect());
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
        let restore_error = async |manifest: &Manifest| {
            run_restore(manifest, &store, &single_node).await.unwrap_err()
        };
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
}
