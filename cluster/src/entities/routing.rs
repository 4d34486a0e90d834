//! Converts a proposed entity change to a command for a shard. The conversion determines the hash
//! slot and the shard of the entity, and of each recipient of its messages.

use heliograph_cluster_api::{
    NewMessage,
    entities::{
        ChangeSet, EntityError, EntityId, EntityProposal, MailboxMessage, OutboxMessage, index,
    },
};

use crate::{
    Topology,
    machine::{EntityAddress, EntityChange, MessageOrigin, RoutedMessage},
    model::{MAX_INLINE_CONTENT_BYTES, ShardId, Slot},
    relay::enqueue::build_enqueue,
};

/// Returns the entity's address: its id and its hash slot, which determines the shard that stores
/// the entity.
pub(super) fn locate(entity: &EntityId, topology: &Topology) -> EntityAddress {
    let slot = match index::shard(entity) {
        Some(shard) => topology.first_slot(ShardId(shard)),
        None => topology.key_hasher().slot(&entity.key),
    };
    EntityAddress { slot, id: entity.clone() }
}

/// Converts a proposal to an entity change, and returns the change with the shard that must apply
/// it.
pub(super) fn route_proposal(
    entity: &EntityId,
    proposal: EntityProposal,
    topology: &Topology,
) -> Result<(ShardId, EntityChange), EntityError> {
    let entity = locate(entity, topology);
    let local_shard = topology.shard_of(entity.slot);
    let EntityProposal { cause, change, response } = proposal;
    let ChangeSet { read_version, rows, blobs, increments, timers, outbox, index } = change;
    let index = (!index.is_empty()).then(|| {
        Box::new((locate(&index::entity_id(entity.id.kind, local_shard.0), topology), index))
    });
    let messages = outbox.into_iter().map(|outgoing| {
        let (slot, message) = route_message(&entity.id, outgoing, topology)?;
        let shard = topology.shard_of(slot);
        Ok(((shard != local_shard).then_some(shard), message))
    });
    let messages = messages.collect::<Result<_, EntityError>>()?;
    Ok((
        local_shard,
        EntityChange {
            cause,
            response,
            read_version,
            rows,
            increments,
            timers,
            messages,
            blobs,
            index,
            entity,
        },
    ))
}

fn route_message(
    from: &EntityId,
    outgoing: OutboxMessage,
    topology: &Topology,
) -> Result<(Slot, RoutedMessage), EntityError> {
    Ok(match outgoing {
        OutboxMessage::Entity(to, body) => {
            let to = locate(&to, topology);
            (to.slot, RoutedMessage::Entity { to, from: from.clone(), body })
        }
        OutboxMessage::Mailbox(notice) => {
            let MailboxMessage { recipient, sender, message_id, priority, ttl, content } = notice;
            if content.len() > MAX_INLINE_CONTENT_BYTES {
                return Err(EntityError::TooLarge);
            }
            let message = NewMessage {
                sender,
                is_new_device: false,
                auto_approves_contacts: false,
                recipient,
                message_id,
                priority,
                ttl,
                content,
                metadata_bytes: 0,
                receipt: None,
            };
            let enqueue = build_enqueue(message, MessageOrigin::Entity, topology);
            (enqueue.mailbox.slot(), RoutedMessage::Mailbox(enqueue))
        }
    })
}
