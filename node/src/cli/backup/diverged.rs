//! `heliograph backup --diverged-node`: downloads a node's saved copies of diverged replicas.

use std::collections::BTreeMap;

use anyhow::Context as _;
use bytes::Bytes;
use heliograph_cluster::backup::{DivergedCopy, has_consistent_shards};
use heliograph_cluster_api::admin::{BackupSnapshot, DivergedPart};
use heliograph_storage::{GroupId, MAX_SNAPSHOT_CHUNK_BYTES, SnapshotStore};

use super::directory::cannot_write;
use crate::{
    cli::cluster::ClusterClient,
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
};

const MALFORMED: &str = "the node sent a malformed copy: run the same release as the node";

/// The saved copies of one node, by the group that each of them replaces in the backup.
pub(super) struct DivergedNode {
    node: u16,
    pub(super) copies: BTreeMap<GroupId, DivergedCopy>,
}

impl DivergedNode {
    /// Lists the copies of `node`. Fails if it has none, or if a group has several and `number`
    /// does not select one.
    pub(super) async fn list(
        client: &ClusterClient,
        node: u16,
        number: Option<usize>,
    ) -> Result<Self, ExitError> {
        let list = read_part(client, node, DivergedPart::List).await?;
        let copies = DivergedCopy::decode_list(&list).context(MALFORMED)?;
        let copies = select(copies, number)
            .map_err(|problem| exit_error!(Cluster, "node {node} {problem}"))?;
        Ok(Self { node, copies })
    }

    /// Writes the rows of `copy` as the snapshot of `group`. Also returns the snapshot's hash.
    pub(super) async fn download(
        &self,
        client: &ClusterClient,
        store: &SnapshotStore,
        (group, copy): (GroupId, &DivergedCopy),
    ) -> Result<(BackupSnapshot, String), ExitError> {
        let write_error = |error| cannot_write("a snapshot", error);
        let mut builder = store.build(group, copy.applied()).map_err(write_error)?;
        for page in 1..=copy.pages {
            let part = DivergedPart::Page { copy: copy.id, page };
            let page = read_part(client, self.node, part).await?;
            for (key, value) in DivergedCopy::decode_page(&page).context(MALFORMED)? {
                builder.add_row(&key, &value).map_err(write_error)?;
            }
        }
        let info = builder.finish().map_err(write_error)?;
        let mut hasher = blake3::Hasher::new();
        while hasher.count() < info.bytes {
            let chunk = store.read_chunk(&info, hasher.count(), MAX_SNAPSHOT_CHUNK_BYTES);
            hasher.update(&chunk.map_err(write_error)?);
        }
        let snapshot = BackupSnapshot {
            group: group.0,
            node: self.node,
            id: info.id,
            term: copy.position.term,
            index: copy.position.index,
            applied: hex::encode(&info.applied),
            bytes: info.bytes,
        };
        Ok((snapshot, hasher.finalize().to_hex().to_string()))
    }

    /// Reads one chunk of a blob in `copy`. The chunk is empty if the copy lacks it.
    pub(super) async fn read_blob_chunk(
        &self,
        client: &ClusterClient,
        copy: &DivergedCopy,
        (blob, chunk): (String, u32),
    ) -> Result<Bytes, ExitError> {
        read_part(client, self.node, DivergedPart::Blob { copy: copy.id, blob, chunk }).await
    }

    /// Checks that the copies and the cluster's other shards fit together.
    pub(super) fn check_shards(
        &self,
        store: &SnapshotStore,
        shards: usize,
    ) -> Result<(), ExitError> {
        if has_consistent_shards(store, shards).or_exit(ExitReason::DataDirectory)? {
            return Ok(());
        }
        Err(exit_error!(
            Cluster,
            "a shard was split after node {} diverged, so its copies do not fit the cluster's other \
             shards. To keep their data, stop the node and copy its data directory",
            self.node
        ))
    }
}

/// Reads a part of the saved copies on `node`.
async fn read_part(
    client: &ClusterClient,
    node: u16,
    part: DivergedPart,
) -> Result<Bytes, ExitError> {
    client.call_until_available(async |api| api.read_diverged(node, part.clone()).await).await
}

/// Selects each group's copy with this number, or its last copy if it has fewer.
fn select<T: Copy>(
    copies: BTreeMap<GroupId, Vec<T>>,
    number: Option<usize>,
) -> Result<BTreeMap<GroupId, T>, String> {
    let count = copies.values().map(Vec::len).max().ok_or(
        "has no saved copy of a diverged replica. Use the node that raised the alarm `replica-diverged`",
    )?;
    let number = number.or((count == 1).then_some(1)).filter(|it| (1..=count).contains(it));
    let number = number.ok_or(format!(
        "has up to {count} copies of one group. Write one backup for each, with --copy from 1 to {count}"
    ))?;
    Ok(copies.into_iter().map(|(group, all)| (group, all[number.min(all.len()) - 1])).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_copy_is_left_out_silently() {
        let copies = BTreeMap::from([(GroupId(1), vec!['a', 'b']), (GroupId(2), vec!['c'])]);
        let selected =
            |number| select(copies.clone(), number).map(|it| String::from_iter(it.values()));
        assert!(
            selected(None).is_err() && selected(Some(0)).is_err() && selected(Some(3)).is_err()
        );
        assert_eq!((selected(Some(1)), selected(Some(2))), (Ok("ac".into()), Ok("bc".into())));
    }
}
