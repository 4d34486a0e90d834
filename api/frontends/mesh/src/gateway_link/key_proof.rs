//! Accepts the signed node info with which an upgraded radio proves its key under its new number.

use bytes::Bytes;
use heliograph_mesh_wire::{Envelope, NodeNum};

use crate::{
    channel_catalog::ChannelCatalog,
    cluster::{ClusterClient, ClusterError},
    model::{node::node_entity, renumbering::Reservation},
    nodes::key_changes,
};

/// Returns the sender and its key, if the envelope has a node info that is signed with that key.
fn signed_key(envelope: &Bytes, channels: &ChannelCatalog) -> Option<(NodeNum, [u8; 32])> {
    let envelope = Envelope::parse(envelope).ok()?;
    let packet = envelope.packet?;
    let (_, data) = channels.decrypt(&envelope.channel_id, &packet)?;
    let key: [u8; 32] = data.as_user()?.public_key.as_ref().try_into().ok()?;
    data.is_signed_by(&key, packet.sender(), packet.id).then_some((packet.sender(), key))
}

/// Records the proof in `envelope`, if the envelope has one and the sender's number awaits it.
pub(super) async fn record(
    cluster: &ClusterClient,
    channels: &ChannelCatalog,
    envelope: &Bytes,
) -> Result<(), ClusterError> {
    let Some((NodeNum(number), key)) = signed_key(envelope, channels) else { return Ok(()) };
    let entity = node_entity(number);
    if cluster.read(&entity, Reservation::load).await?.is_some_and(|row| !row.is_proved) {
        cluster.transact(&entity, |txn| key_changes::record_proof(txn, key)).await?;
    }
    Ok(())
}
