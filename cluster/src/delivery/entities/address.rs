//! From what a domain wants to a command: who is meant becomes where they live.

use heliograph_contracts::{
    Outgoing,
    entities::{Change, EntityError, EntityId, Notice, Post, Proposal, index},
};

use crate::{
    Topology,
    delivery::outbound::enqueue,
    machine::{EntityChange, EntityPlace, Origin, Parcel},
    model::{ROW_CONTENT_BYTES_MAX, ShardId, Slot},
};

/// Where an entity lives.
pub(super) fn place(entity: &EntityId, topology: &Topology) -> EntityPlace {
    let slot = match index::shard(entity) {
        Some(shard) => topology.first_slot(ShardId(shard)),
        None => topology.key_hasher().slot(&entity.key),
    };
    EntityPlace { slot, id: entity.clone() }
}

/// The command for a proposal, and the shard that it is for.
pub(super) fn address(
    entity: &EntityId,
    proposal: Proposal,
    topology: &Topology,
) -> Result<(ShardId, EntityChange), EntityError> {
    let entity = place(entity, topology);
    let here = topology.shard_of(entity.slot);
    let Proposal { cause, change, answer } = proposal;
    let Change { read, rows, blobs, sums, timers, posts, index } = change;
    let index = (!index.is_empty())
        .then(|| Box::new((place(&index::of(entity.id.kind, here.0), topology), index)));
    let parcels = posts.into_iter().map(|post| {
        let (slot, parcel) = parcel(&entity.id, post, topology)?;
        let shard = topology.shard_of(slot);
        Ok(((shard != here).then_some(shard), parcel))
    });
    let parcels = parcels.collect::<Result<_, EntityError>>()?;
    Ok((
        here,
        EntityChange { cause, answer, read, rows, sums, timers, parcels, blobs, index, entity },
    ))
}

fn parcel(from: &EntityId, post: Post, topology: &Topology) -> Result<(Slot, Parcel), EntityError> {
    Ok(match post {
        Post::Entity(to, body) => {
            let to = place(&to, topology);
            (to.slot, Parcel::Entity { to, from: from.clone(), body })
        }
        Post::Mailbox(notice) => {
            let Notice { recipient, sender, message_id, priority, ttl, content } = notice;
            if content.len() > ROW_CONTENT_BYTES_MAX {
                return Err(EntityError::TooLarge);
            }
            let message = Outgoing {
                sender,
                is_newcomer: false,
                notes_contacts: false,
                recipient,
                message_id,
                priority,
                ttl,
                content,
                annex_bytes: 0,
                receipt: None,
            };
            let enqueue = enqueue(message, Origin::Domain, topology);
            (enqueue.mailbox.slot(), Parcel::Mailbox(enqueue))
        }
    })
}
