//! Stores the texts that gateways receive on open channels.

use heliograph_cluster_api::entities::Transaction;

use super::timeline;
use crate::{
    cluster::{ClusterClient, ClusterError},
    model::{
        audience::Audience,
        channel::channel_entity,
        node::{NodeRow, node_entity},
    },
    nodes::disclosure,
    packets::RadioPost,
};

/// Stores a radio's post together with the name that the channel's readers may see.
pub(crate) async fn store_post(
    cluster: &ClusterClient,
    RadioPost { channel, id, text, reply }: &RadioPost,
) -> Result<(), ClusterError> {
    let node = cluster.get::<NodeRow>(&node_entity(id.0)).await?.unwrap_or_default();
    let (name, _) = disclosure::names_for(&node, Audience::Channel(*channel));
    let store = |txn: &mut Transaction<'_>| timeline::receive(txn, *id, &name, text, *reply);
    // With `ensure`, the copies from further gateways cost only a read.
    cluster.entities.ensure(&channel_entity(*channel), cluster.deadline(), store).await
}
