//! Converts stored messages to the types that HTTP responses and webhook events contain.

use std::time::{Duration, UNIX_EPOCH};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh_wire::{
    NodeNum,
    api::{
        Direction, EncryptedPacket, InboundRadioMessage, MessageStatus, RadioMessage, StateChange,
    },
};

use crate::model::message::MessageRow;

/// Returns a message's delivery status, without its content.
pub(crate) fn message_status(id: &str, row: &MessageRow) -> MessageStatus {
    let states = row.history.iter();
    let states = states.map(|&(state, at)| StateChange { state, at, evidence: state.evidence() });
    MessageStatus {
        message_id: id.to_owned(),
        node_id: NodeNum(row.node),
        direction: if row.rx.is_some() { Direction::In } else { Direction::Out },
        state: row.state(),
        is_delayed: row.is_delayed,
        is_waiting_for_radio: row.is_waiting_for_radio,
        is_refunded: row.is_refunded,
        is_locked: row.is_locked,
        states: states.collect(),
        at: row.history.first().map_or(0, |(_, at)| *at),
        seq: row.change_seq,
        reason: row.reason,
        hops: row.rx.map(|rx| rx.hops),
        rssi: row.rx.map(|rx| rx.rssi),
        snr: row.rx.map(|rx| rx.snr.into()),
        gateway_node_id: row.rx.map(|rx| rx.gateway).or(row.gateway).map(NodeNum),
    }
}

/// Returns a message for its owner, including the content unless it is locked.
pub(super) fn radio_message((id, row): &(String, MessageRow)) -> RadioMessage {
    let is_open = !row.is_locked;
    let (text, reply) = (row.content.as_text().filter(|_| is_open), row.reply.filter(|_| is_open));
    RadioMessage {
        status: message_status(id, row),
        text: text.map(str::to_owned),
        packet_ids: [&[row.content.packet_id], &row.spare_packet_ids[..]].concat(),
        reply_to: reply.map(|reply| reply.to),
        is_reaction: reply.is_some_and(|reply| reply.is_reaction),
        encrypted: (is_open && text.is_none()).then(|| EncryptedPacket {
            packet_id: row.content.packet_id,
            payload: STANDARD.encode(&row.content.payload),
        }),
        public_key: row.radio_key.map(|key| STANDARD.encode(key)),
        other_public_keys: row.other_radio_keys.iter().map(|key| STANDARD.encode(key)).collect(),
    }
}

/// Returns a message from a radio, or `None` for a message that the account sent.
pub(super) fn inbound_message(
    entry @ (_, row): &(String, MessageRow),
) -> Option<InboundRadioMessage> {
    let (rx, (_, at_ms)) = (row.rx?, row.history.first()?);
    let received_at = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(*at_ms));
    Some(InboundRadioMessage {
        message: radio_message(entry),
        source_node_id: NodeNum(row.node),
        packet_id: row.content.packet_id,
        hop_count: rx.hops,
        received_at: received_at.to_string(),
    })
}
