//! Selects the gateways that transmit a message to a radio.

use std::{cmp::Reverse, time::Duration};

use heliograph_cluster_api::entities::Transaction;

use crate::{
    model::{
        account::SERVICE_ACCOUNT,
        gateway::{AnnouncementRow, GatewayMessage, TransmitJob, gateway_entity},
        node::{GatewaySighting, HoldState, NodeMessage, NodeRow, PendingDelivery, store_delivery},
    },
    packets::web_display_name,
};

/// Time to wait for a gateway to accept a message for transmission. After this time, the message is
/// marked as delayed and another gateway is tried.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(60);
/// Step size for comparing how recently two gateways received a packet from a radio. Times within
/// the same step count as equal when the gateways are ranked. A smaller step would be meaningless,
/// because each gateway's time is updated only every 5 minutes.
const RECENCY_BUCKET: Duration = Duration::from_secs(10 * 60);
/// Step size for comparing signal-to-noise ratios. Smaller differences are normal variation between
/// packets.
const SNR_BUCKET_DB: f32 = 6.0;

/// Sorts the gateways in range of a radio, best first. A gateway ranks higher if it received a
/// packet from the radio more recently. Ties are decided by fewer hops, and then by a better
/// signal-to-noise ratio.
fn rank_gateways(sightings: &[GatewaySighting]) -> Vec<GatewaySighting> {
    let latest_ms = sightings.iter().map(|sighting| sighting.at_ms).max().unwrap_or_default();
    let mut sightings = sightings.to_vec();
    sightings.sort_by_key(|sighting| {
        let age = (latest_ms - sighting.at_ms) / RECENCY_BUCKET.as_millis() as u64;
        (age, sighting.rx.hops, Reverse((sighting.rx.snr / SNR_BUCKET_DB).round() as i32))
    });
    sightings
}

/// Returns the gateways that heard the radio where it was last, and that can transmit `delivery`.
/// The most recent gateway is first.
pub(super) fn recent_sightings<'a>(
    node: &'a NodeRow,
    delivery: &PendingDelivery,
) -> impl Iterator<Item = &'a GatewaySighting> + use<'a> {
    let is_encrypted = delivery.request.is_encrypted();
    let latest_ms = node.heard_by.first().map_or(0, |sighting| sighting.at_ms);
    node.heard_by.iter().filter(move |sighting| {
        latest_ms.saturating_sub(sighting.at_ms) < RECENCY_BUCKET.as_millis() as u64
            && (is_encrypted || sighting.supports_text)
    })
}

/// Queues the message at one more gateway: the best-ranked gateway that has not queued it yet.
///
/// Each retransmission starts with a different gateway. A gateway may receive a radio's packets
/// even though the radio cannot receive the gateway's packets. A held message is resent through the
/// gateways that have just heard the radio.
pub(super) fn assign_next_gateway(
    txn: &mut Transaction<'_>,
    node: &NodeRow,
    delivery: &mut PendingDelivery,
) {
    let delivery_id = delivery.request.delivery_id();
    let is_encrypted = delivery.request.is_encrypted();
    let is_resend = delivery.hold == HoldState::Resending;
    let mut candidates =
        if is_resend { node.heard_by.clone() } else { rank_gateways(&node.heard_by) };
    candidates.retain(|sighting| is_encrypted || sighting.supports_text);
    let preferred =
        if is_resend { recent_sightings(node, delivery).count() } else { candidates.len() };
    let offset = delivery.attempts as usize % preferred.max(1);
    candidates.rotate_left(offset);
    let mut candidates = candidates.iter().map(|sighting| sighting.rx.gateway);
    let next = candidates.find(|gateway| !delivery.assigned_gateways.contains(gateway));
    if let Some(gateway) = next {
        delivery.assigned_gateways.push(gateway);
        send_job(txn, gateway, delivery);
    }
    txn.set_timer(format!("t/{delivery_id}"), GATEWAY_TIMEOUT, &NodeMessage::Timeout(delivery_id));
    store_delivery(txn, delivery);
}

/// Adds the message's current packet to the transmit queue of `gateway`.
pub(super) fn send_job(txn: &mut Transaction<'_>, gateway: u32, delivery: &PendingDelivery) {
    let mut sender = delivery.request.sender.clone();
    if delivery.request.account != SERVICE_ACCOUNT {
        sender.name = web_display_name(&sender.name);
    }
    let job = TransmitJob {
        delivery_id: delivery.request.delivery_id(),
        to: delivery.request.to,
        sender,
        content: delivery.request.contents[delivery.packet_index].clone(),
        hop_limit: delivery.request.hops,
        needs_announcement: needs_announcement(delivery),
        options: delivery.options,
    };
    txn.send_to_entity(&gateway_entity(gateway), &GatewayMessage::Transmit(job));
}

/// Returns `true` if the gateway or the radio may lack the sender's key.
fn needs_announcement(delivery: &PendingDelivery) -> bool {
    delivery.request.is_encrypted()
        && match delivery.hold {
            // The radio has rejected the previous packet, or has not answered it. A gateway that
            // has forgotten the sender drops the packet without an error.
            HoldState::NotHeld => delivery.packet_index > 0 || delivery.attempts > 0,
            HoldState::Held | HoldState::Resending => delivery.attempts == 0,
        }
}

/// Makes `gateway` announce `sender` before that user's next message, even if it has just done so.
pub(super) fn request_announcement(txn: &mut Transaction<'_>, gateway: u32, sender: u32) {
    let message = GatewayMessage::ExpireRow(AnnouncementRow::key(sender));
    txn.send_to_entity(&gateway_entity(gateway), &message);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::message::RxMetadata;

    #[test]
    fn gateways_rank_by_recency_then_hops_then_snr() {
        let sighting = |gateway, minutes_ago: u64, hops, snr| GatewaySighting {
            rx: RxMetadata { gateway, hops, rssi: -90, snr },
            at_ms: 1_800_000_000_000 - minutes_ago * 60_000,
            supports_text: false,
        };
        for (sightings, expected) in [
            (vec![sighting(1, 0, 0, -15.0), sighting(2, 4, 0, 8.0)], [2, 1]),
            (vec![sighting(1, 0, 0, 6.5), sighting(2, 4, 0, 8.0)], [1, 2]),
            (vec![sighting(1, 0, 2, 8.0), sighting(2, 4, 0, -3.0)], [2, 1]),
            // Gateway 2 has the better signal, but last received from the radio an hour ago. It
            // ranks lower, because the radio may have moved since.
            (vec![sighting(1, 0, 2, -15.0), sighting(2, 60, 0, 8.0)], [1, 2]),
        ] {
            let order: Vec<_> =
                rank_gateways(&sightings).iter().map(|sighting| sighting.rx.gateway).collect();
            assert_eq!(order, expected, "{sightings:?}");
        }
    }
}
