//! Stores the texts that gateways receive on open channels.

use heliograph_cluster_api::entities::Transaction;

use super::timeline;
use crate::{
    cluster::{ClusterClient, ClusterError},
    model::{
        channel::channel_entity,
        node::{NodeRow, node_entity},
    },
    packets::RadioPost,
};

/// Stores a radio's post together with the radio's current name.
pub(crate) async fn store_post(
    cluster: &ClusterClient,
    RadioPost { channel, id, text, reply }: &RadioPost,
) -> Result<(), ClusterError> {
    let read = |txn: &mut Transaction<'_>| txn.get::<NodeRow>("");
    let user = cluster.read(&node_entity(id.0), read).await?.and_then(|node| node.user);
    let name = user.map(|user| user.long_name).unwrap_or_default();
    let store = |txn: &mut Transaction<'_>| timeline::receive(txn, *id, &name, text, *reply);
    // With `ensure`, the copies from further gateways cost only a read.
    cluster.entities.ensure(&channel_entity(*channel), cluster.deadline(), store).await
}
