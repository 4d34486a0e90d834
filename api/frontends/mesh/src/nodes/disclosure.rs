//! Decides what an account may learn about a radio. See [`Audience`].
//!
//! Every account can see and write to a *listed* radio, which has announced its name to everyone.
//! Any other radio must look like a radio that no gateway has heard, except to its *contacts*: the
//! accounts that the radio has written to, and the accounts that have accepted a key for it.

use std::{cmp::Reverse, time::Duration};

use heliograph_cluster_api::entities::{Transaction, TxnError};

use super::{directory, radio_keys::is_other_key};
use crate::model::{
    account::SERVICE_ACCOUNT,
    audience::{Audience, PrivateName},
    node::{DeliveryRequest, GatewaySighting, NodeMessage, NodeRow, NodeUser, PublicFacts},
    radio_keys::{AnnouncedKey, RadioKeysRow},
};

/// Time for which a radio stays listed after its last packet for everyone. It equals the time for
/// which a silent radio is kept, so that private packets make no visible difference.
const LISTING_TTL: Duration = Duration::from_secs(31 * 24 * 60 * 60);
/// Maximum number of public sightings per radio, the same as for routing.
const MAX_PUBLIC_SIGHTINGS: usize = 4;

/// Adds the reception of a packet for [`Audience::Everyone`] to `node`.
pub(crate) fn add_public_sighting(
    txn: &mut Transaction<'_>,
    node: &mut NodeRow,
    sighting: GatewaySighting,
) {
    let sightings = &mut node.public.sightings;
    sightings.retain(|other| other.rx.gateway != sighting.rx.gateway);
    sightings.truncate(MAX_PUBLIC_SIGHTINGS - 1);
    sightings.insert(0, sighting);
    txn.set_timer("listing", LISTING_TTL, &NodeMessage::ExpireListing);
}

/// Removes the public names and facts of a radio that has stopped broadcasting them.
pub(super) fn expire_listing(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    let Some(node) = txn.get::<NodeRow>("")? else { return Ok(()) };
    let user = node.user.as_ref().map(|user| NodeUser { key: user.key, ..NodeUser::default() });
    txn.put("", &NodeRow { user, public: PublicFacts::default(), ..node });
    directory::update(txn)
}

/// Stores the name in a private node info, unless the node info's `key` contradicts the pinned key.
pub(crate) fn record_private_name(
    txn: &mut Transaction<'_>,
    key: Option<[u8; 32]>,
    name: &PrivateName,
) -> Result<(), TxnError> {
    let mut node: NodeRow = txn.get("")?.unwrap_or_default();
    if node.user.as_ref().is_some_and(|user| !is_other_key(user.key, key)) {
        node.private_names.insert(name.clone());
        txn.put("", &node);
    }
    Ok(())
}

/// Returns the long name and the short name of the radio that `audience` may see. They are empty if
/// the radio has announced them neither to everyone nor to that audience.
pub(crate) fn names_for(node: &NodeRow, audience: Audience) -> (String, String) {
    match node.user.as_ref().filter(|user| user.is_public()) {
        Some(user) => (user.long_name.clone(), user.short_name.clone()),
        None => node.private_names.get(audience).unwrap_or_default(),
    }
}

/// Returns `true` if `key` is the radio's pinned key. A user who knows the key of an unlisted radio
/// has it from the radio's owner, or has heard the radio.
pub(super) fn is_correct_key(txn: &mut Transaction<'_>, key: [u8; 32]) -> Result<bool, TxnError> {
    Ok(txn.get::<NodeRow>("")?.and_then(|node| node.user?.key) == Some(key))
}

/// Returns `true` if the sender of `request` may know that the radio exists. `accepted` is the key
/// that the sender's account uses for the radio.
pub(super) fn is_known_to_sender(
    node: &NodeRow,
    keys: &RadioKeysRow,
    request: &DeliveryRequest,
    accepted: Option<[u8; 32]>,
) -> bool {
    let Some(user) = &node.user else { return false };
    user.is_public()
        || accepted.is_some()
        || keys.correspondents.contains(&request.sender.number)
        || request.account == SERVICE_ACCOUNT
        || node.is_introduced_by_text && user.key.is_none() && !request.is_encrypted()
}

/// Returns `true` if the web user `user` may know that a gateway can send plaintext to the radio.
pub(super) fn takes_plaintext(node: &NodeRow, keys: &RadioKeysRow, user: Option<u32>) -> bool {
    let has_bridge = |sightings: &[GatewaySighting]| sightings.iter().any(|it| it.supports_text);
    match node.listing() {
        Some(public) if !user.is_some_and(|user| keys.correspondents.contains(&user)) => {
            has_bridge(&public.sightings)
        }
        _ => has_bridge(&node.heard_by),
    }
}

/// Returns `true` if every account may know that `gateway` is in range of the radio.
pub(super) fn is_public_gateway(txn: &mut Transaction<'_>, gateway: u32) -> Result<bool, TxnError> {
    let node: NodeRow = txn.get("")?.unwrap_or_default();
    let sightings = node.listing().map_or(&[][..], |public| &public.sightings);
    Ok(sightings.iter().any(|sighting| sighting.rx.gateway == gateway))
}

/// Returns the announced keys that an account may see, most recent first.
///
/// A listed radio shows only its public announcements. The contacts of any other radio need its new
/// key after a reset, so they see all keys, but not the times of repeated private announcements.
pub(super) fn visible_keys(node: &NodeRow, row: &RadioKeysRow) -> RadioKeysRow {
    let keys = row.keys.iter().filter_map(|entry| {
        let first_time = (entry.first_heard_ms, entry.first_heard_ms);
        let (first_heard_ms, last_heard_ms) =
            entry.public_heard_ms.or((!node.is_public()).then_some(first_time))?;
        Some(AnnouncedKey { first_heard_ms, last_heard_ms, ..entry.clone() })
    });
    let mut keys: Vec<_> = keys.collect();
    keys.sort_by_key(|entry| Reverse(entry.last_heard_ms));
    RadioKeysRow { keys, ..RadioKeysRow::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        channel_catalog::ChannelNumber,
        model::{message::RxMetadata, node::node_entity, radio_keys::RadioTraits},
        nodes::{key_changes::record_packet, radio_delivery::RADIO_TTL},
        packets::UplinkPayload,
        test_world::TestWorld,
    };

    const PRIVATE: Audience = Audience::Channel(ChannelNumber(1));

    /// Records a node info with the key `[key; 32]`, and returns the radio's rows.
    fn announce(world: &mut TestWorld, audience: Audience, key: u8) -> (NodeRow, RadioKeysRow) {
        let long_name = if audience == Audience::Everyone { "Hut" } else { "" }.to_owned();
        let user = NodeUser { long_name, key: Some([key; 32]), ..NodeUser::default() };
        let payload = UplinkPayload::NodeInfo(user);
        let rx = RxMetadata { gateway: 9, hops: 0, rssi: 0, snr: 0.0 };
        let record = |txn: &mut Transaction<'_>| {
            record_packet(txn, (&payload, RadioTraits::default()), audience, (rx, false))?;
            Ok::<_, TxnError>((txn.get("")?.unwrap(), RadioKeysRow::load(txn)?))
        };
        world.transact(&node_entity(8), record).unwrap()
    }

    #[test]
    fn private_packets_neither_refresh_nor_prolong_listing() {
        let mut world = TestWorld::default();
        let (listed, keys) = announce(&mut world, Audience::Everyone, 1);
        world.advance(RADIO_TTL - Duration::from_secs(1));
        let (node, later_keys) = announce(&mut world, PRIVATE, 1);
        assert!(node.heard_by[0].at_ms > listed.heard_by[0].at_ms);
        assert_eq!(node.listing(), Some(&listed.public));
        assert_eq!(visible_keys(&node, &later_keys), visible_keys(&listed, &keys));
        world.advance(Duration::from_secs(1));
        let (node, _) = announce(&mut world, PRIVATE, 1);
        assert_eq!((node.is_public(), node.public), (false, PublicFacts::default()));
    }

    #[test]
    fn contact_sees_new_private_key_but_not_its_repetitions() {
        let mut world = TestWorld::default();
        let mut visible_after = |key| {
            world.advance(Duration::from_secs(60));
            let (node, keys) = announce(&mut world, PRIVATE, key);
            let keys = visible_keys(&node, &keys).keys.into_iter();
            Vec::from_iter(keys.map(|entry| (entry.key[0], entry.last_heard_ms)))
        };
        visible_after(1);
        let keys = visible_after(2);
        assert_eq!((keys[0].0, keys[1].0), (2, 1));
        assert_eq!([visible_after(2), visible_after(1)], [keys.clone(), keys]);
    }
}
