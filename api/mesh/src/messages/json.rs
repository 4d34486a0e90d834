//! JSON representations of messages, for HTTP responses and webhook events.

use std::time::{Duration, UNIX_EPOCH};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh_wire::NodeNum;
use serde_json::{Value, json};

use crate::model::message::{MessageRow, MessageState};

/// Returns a message's metadata as JSON, without its content.
pub(crate) fn message_metadata_json(id: &str, row: &MessageRow) -> Value {
    let transition_json = |(state, at): &(MessageState, u64)| json!({ "state": state, "at": at, "evidence": state.evidence() });
    let states: Vec<_> = row.history.iter().map(transition_json).collect();
    let mut message = json!({
        "message_id": id,
        "node_id": NodeNum(row.node),
        "direction": if row.rx.is_some() { "in" } else { "out" },
        "state": row.state(),
        "is_late": row.is_delayed,
        "states": states,
        "at": row.history.first().map(|(_, at)| at),
        "seq": row.change_seq,
    });
    if let Some(reason) = row.reason {
        message["reason"] = json!(reason);
    }
    if let Some(rx) = row.rx {
        message["hops"] = rx.hops.into();
        message["rssi"] = rx.rssi.into();
        message["snr"] = json!(rx.snr);
    }
    if let Some(gateway) = row.rx.map(|rx| rx.gateway).or(row.gateway) {
        message["gateway_node_id"] = json!(NodeNum(gateway));
    }
    message
}

/// Returns a message as JSON for its owner, including the content.
pub(super) fn message_json(id: &str, row: &MessageRow) -> Value {
    let mut message = message_metadata_json(id, row);
    match row.content.as_text() {
        Some(text) => message["text"] = text.into(),
        None => {
            message["sealed"] = json!({
                "packet_id": row.content.packet_id,
                "payload": STANDARD.encode(&row.content.payload),
            });
        }
    }
    message["public_key"] = json!(row.radio_key.map(|key| STANDARD.encode(key)));
    message
}

/// Returns a message from a radio as JSON. The JSON includes extra fields with the names that
/// bridges use, such as `source_node_id`. Returns `None` for a message that the account sent.
pub(super) fn inbound_message_json((id, row): &(String, MessageRow)) -> Option<Value> {
    let (rx, (_, at_ms)) = (row.rx?, row.history.first()?);
    let received_at = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(*at_ms));
    let mut message = message_json(id, row);
    message["source_node_id"] = json!(NodeNum(row.node));
    message["packet_id"] = row.content.packet_id.into();
    message["hop_count"] = rx.hops.into();
    message["received_at"] = received_at.to_string().into();
    Some(message)
}
