//! Applies the packets and operator requests that concern a radio's keys.
//!
//! The module `radio_keys` explains pinned, announced and accepted keys.

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::api::FailureReason;

use super::{
    challenges, opt_out,
    radio_delivery::{fail_deliveries, record_heard},
    radio_keys::{find_entry, load_node, pinned_key, record_announcement},
    renumbering, used_keys,
};
use crate::{
    model::{
        audience::Audience,
        blocklist::{ALL_WEB_USERS, BLOCKED_NODES, BlockChange, MAX_BLOCKED_NODES},
        message::RxMetadata,
        node::{NodeMessage, NodeRow, NodeUser, node_entity},
        radio_keys::{RadioKeysRow, RadioTraits},
        renumbering::Reservation,
    },
    packets::{Uplink, UplinkPayload},
};

/// Maximum number of web users that may reply to an unmessagable radio. A gateway serves at most 20
/// users at a time.
const MAX_CORRESPONDENTS: usize = 64;

/// Records what a packet reveals about its sender. Returns the result of [`record_heard`].
pub(crate) fn record_uplink(
    txn: &mut Transaction<'_>,
    uplink: &Uplink,
    supports_text: bool,
) -> Result<bool, TxnError> {
    let Uplink { ref payload, traits, audience, rx, .. } = *uplink;
    let is_signed_by = |key: &[u8; 32]| uplink.is_signed_by(key);
    record_signed(txn, (payload, traits), audience, (rx, supports_text), is_signed_by)
}

/// Registers the sender of a plaintext text without a name or a key. Returns the result of
/// [`record_heard`].
pub(crate) fn register_text_sender(
    txn: &mut Transaction<'_>,
    sighting: (RxMetadata, bool),
) -> Result<bool, TxnError> {
    let content = (&UplinkPayload::NodeInfo(NodeUser::default()), RadioTraits::default());
    record_signed(txn, content, Audience::PlaintextGateway, sighting, |_| false)
}

/// Calls [`record_packet`] with what a packet's signature, or the lack of one, allows.
///
/// Once a radio has signed its node info, an unsigned node info can change only its names and its
/// consent to being listed. The radio may have stopped signing, but the packet may also be forged.
fn record_signed(
    txn: &mut Transaction<'_>,
    (payload, traits): (&UplinkPayload, RadioTraits),
    audience: Audience,
    sighting: (RxMetadata, bool),
    is_signed_by: impl FnOnce(&[u8; 32]) -> bool,
) -> Result<bool, TxnError> {
    let UplinkPayload::NodeInfo(user) = payload else {
        return record_heard(txn, payload, audience, sighting);
    };
    let stored = RadioKeysRow::load(txn)?;
    let signed_key = stored.signing_key.or(user.key).filter(is_signed_by);
    let allowed = match stored.signing_key.filter(|_| signed_key.is_none()) {
        None => (payload, traits),
        Some(key) if user.key == Some(key) => (payload, stored.traits),
        Some(_) => (&UplinkPayload::Other, stored.traits),
    };
    let is_radio = record_packet(txn, allowed, audience, sighting)?;
    if let Some(key) = signed_key {
        record_signature(txn, key)?;
    }
    Ok(is_radio)
}

/// Calls [`record_heard`], and also records the key and the restrictions in a node info.
pub(crate) fn record_packet(
    txn: &mut Transaction<'_>,
    (payload, traits): (&UplinkPayload, RadioTraits),
    audience: Audience,
    sighting: (RxMetadata, bool),
) -> Result<bool, TxnError> {
    let is_radio = record_heard(txn, payload, audience, sighting)?;
    if is_radio && let UplinkPayload::NodeInfo(user) = payload {
        record_announcement(txn, user.key, traits, audience)?;
        renumbering::reserve_for_pinned_key(txn)?;
    }
    Ok(is_radio)
}

/// Records that the holder of `key` has sent a packet from this number. If the number is reserved
/// for the key, the radio's blocks become this number's own, and the old number hands over.
///
/// The proof must cover the sender's number. A recorded proof then only repeats a true statement,
/// and a repeated proof has no effect.
pub(crate) fn record_proof(txn: &mut Transaction<'_>, key: [u8; 32]) -> Result<(), TxnError> {
    let reservation = Reservation::load(txn)?.filter(|row| row.key == key && !row.is_proved);
    let Some(mut reservation) = reservation else { return Ok(()) };
    for (user, is_authenticated) in std::mem::take(&mut reservation.blocked) {
        opt_out::apply_block_change(txn, Some(BlockChange::Block(user)), is_authenticated)?;
    }
    if reservation.is_pinned {
        txn.send_to_entity(&node_entity(reservation.old), &NodeMessage::HandOver(key));
    }
    challenges::forget(txn);
    txn.put(Reservation::KEY, &Reservation { is_proved: true, ..reservation });
    Ok(())
}

/// Records a node info that is signed with `key`. If that is the pinned key, only a signed node info
/// can change the radio's keys and restrictions from now on.
fn record_signature(txn: &mut Transaction<'_>, key: [u8; 32]) -> Result<(), TxnError> {
    let row = RadioKeysRow::load(txn)?;
    if row.signing_key.is_none() && pinned_key(txn)? == Some(key) {
        txn.put(RadioKeysRow::KEY, &RadioKeysRow { signing_key: Some(key), ..row });
    }
    record_proof(txn, key)
}

/// Records that the radio has written to the web user with node number `user`, so that the user can
/// reply. Registers the radio without a name if no gateway has passed on its node info.
pub(crate) fn record_correspondent(
    txn: &mut Transaction<'_>,
    user: u32,
    sighting: (RxMetadata, bool),
) -> Result<(), TxnError> {
    if txn.get::<NodeRow>("")?.is_none_or(|node| node.user.is_none()) {
        let payload = UplinkPayload::NodeInfo(NodeUser::default());
        record_heard(txn, &payload, Audience::Node(user), sighting)?;
    }
    let mut row = RadioKeysRow::load(txn)?;
    if !row.correspondents.contains(&user) {
        row.correspondents.truncate(MAX_CORRESPONDENTS - 1);
        row.correspondents.insert(0, user);
        txn.put(RadioKeysRow::KEY, &row);
    }
    Ok(())
}

/// Replaces the pinned key on an operator's request, and fails the messages that were encrypted for
/// it. Without a `replacement`, the next announced key is pinned. Even if the key stays the same,
/// the radio's node info no longer needs a signature.
///
/// Returns the radio's row as it was before, or `None` if the node is not a known radio.
pub(crate) fn replace_pinned_key(
    txn: &mut Transaction<'_>,
    replacement: Option<[u8; 32]>,
) -> Result<Option<NodeRow>, TxnError> {
    let before = load_node(txn)?.unwrap_or_default();
    let mut node = before.clone();
    let Some(user) = &mut node.user else { return Ok(None) };
    let forgotten = std::mem::replace(&mut user.key, replacement);
    let mut row = RadioKeysRow::load(txn)?;
    if row.signing_key.take().is_some() {
        txn.put(RadioKeysRow::KEY, &row);
    }
    if let Some(key) = forgotten.filter(|_| forgotten != replacement) {
        fail_deliveries(txn, FailureReason::KeyChanged, |request, key| {
            request.is_encrypted() && key == forgotten
        })?;
        row.keys.retain(|entry| Some(entry.key) != forgotten);
        (row.traits, row.forgotten_key) = (RadioTraits::default(), forgotten);
        txn.put(RadioKeysRow::KEY, &row);
        renumbering::release(txn, key)?;
    }
    txn.put("", &node);
    renumbering::reserve_for_pinned_key(txn)?;
    Ok(Some(before))
}

/// The web users that a radio has blocked. Either list can contain [`ALL_WEB_USERS`].
pub(crate) struct Blocks {
    /// The blocks that apply whichever key a user has accepted for the radio.
    pub(crate) general: Vec<u32>,
    /// The blocks that apply to the users who have accepted the key of the command.
    pub(crate) of_key: Vec<u32>,
}

impl Blocks {
    fn load(txn: &mut Transaction<'_>, key: Option<[u8; 32]>) -> Result<Self, TxnError> {
        let (keys, pinned) = (RadioKeysRow::load(txn)?, pinned_key(txn)?);
        let mut general = BLOCKED_NODES.list(txn)?;
        general.extend(Reservation::load(txn)?.map(|row| row.blocked_users()).unwrap_or_default());
        let mut blocks_of = |key: Option<[u8; 32]>| match key {
            Some(key) => find_entry(txn, &keys, key).map(|entry| entry.blocked),
            None => Ok(Vec::new()),
        };
        general.extend(blocks_of(pinned)?);
        Ok(Self { general, of_key: blocks_of(key)? })
    }

    /// Returns `true` if either list has an entry for exactly this `user`.
    pub(crate) fn contains(&self, user: u32) -> bool {
        self.general.contains(&user) || self.of_key.contains(&user)
    }
}

/// Applies a STOP or START command that was encrypted with `key`, or was sent in plaintext. Returns
/// the blocks that are in effect afterward.
///
/// A command with a key that is not pinned affects only the web users who use that key. A forged
/// key therefore cannot block or unblock any other user.
pub(crate) fn apply_command(
    txn: &mut Transaction<'_>,
    key: Option<[u8; 32]>,
    packet_id: u32,
    change: Option<BlockChange>,
) -> Result<Blocks, TxnError> {
    let Some(key) = key else {
        opt_out::apply_command(txn, packet_id, change, false)?;
        renumbering::reserve_for_pinned_key(txn)?;
        return Blocks::load(txn, None);
    };
    record_proof(txn, key)?;
    let (node, keys) = (txn.get::<NodeRow>("")?.unwrap_or_default(), RadioKeysRow::load(txn)?);
    let is_replay = node.recent_commands.authenticated.contains(&packet_id)
        || find_entry(txn, &keys, key)?.command_packet_ids.contains(&packet_id);
    apply_encrypted_command(txn, key, packet_id, change)?;
    if !is_replay {
        renumbering::reserve(txn, key, true)?;
    }
    Blocks::load(txn, Some(key))
}

fn apply_encrypted_command(
    txn: &mut Transaction<'_>,
    key: [u8; 32],
    packet_id: u32,
    change: Option<BlockChange>,
) -> Result<(), TxnError> {
    if pinned_key(txn)? != Some(key) {
        return apply_command_for_key(txn, key, packet_id, change);
    }
    // The key may hold blocks from the time before an operator pinned it.
    let unblock = change.filter(|change| matches!(change, BlockChange::Unblock(_)));
    apply_command_for_key(txn, key, packet_id, unblock)?;
    opt_out::apply_command(txn, packet_id, change, true)
}

/// Changes the blocks that one key holds.
fn apply_command_for_key(
    txn: &mut Transaction<'_>,
    key: [u8; 32],
    packet_id: u32,
    change: Option<BlockChange>,
) -> Result<(), TxnError> {
    let mut row = RadioKeysRow::load(txn)?;
    let Some(entry) = row.keys.iter_mut().find(|entry| entry.key == key) else { return Ok(()) };
    if let Some(change) = change.filter(|_| !entry.command_packet_ids.contains(&packet_id)) {
        entry.command_packet_ids.truncate(opt_out::MAX_REMEMBERED_COMMANDS - 1);
        entry.command_packet_ids.insert(0, packet_id);
        match change {
            BlockChange::Unblock(ALL_WEB_USERS) => entry.blocked.clear(),
            BlockChange::Unblock(user) => entry.blocked.retain(|blocked| *blocked != user),
            BlockChange::Block(user) => {
                let is_full = entry.blocked.len() >= MAX_BLOCKED_NODES - 1;
                let user = if is_full { ALL_WEB_USERS } else { user };
                if !entry.blocked.contains(&user) {
                    entry.blocked.push(user);
                }
            }
        }
    }
    let entry = entry.clone();
    if used_keys::load(txn, key)?.is_some() {
        used_keys::store(txn, &entry);
    }
    txn.put(RadioKeysRow::KEY, &row);
    fail_deliveries(txn, FailureReason::Blocked, |request, used_key| {
        used_key == Some(key) && request.is_blocked_by(&entry.blocked)
    })
}

#[cfg(test)]
mod tests;
