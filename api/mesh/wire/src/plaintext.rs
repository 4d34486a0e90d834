//! Texts that a gateway's radio sends and gets in its own name: what the relay and the bridge at that radio tell each
//! other of them over MQTT, as JSON in clear.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{DEFAULT_HOPS, NodeNum};

/// Where the relay publishes an [`OutboundText`], with the target's id behind it.
pub const OUTBOUND_TOPIC_PREFIX: &str = "mesh/outbound/";
/// Where a bridge publishes an [`InboundText`].
pub const INBOUND_TOPIC: &str = "kosmo/mesh/inbound";
/// Where a bridge publishes a [`TextStatus`].
pub const STATUS_TOPIC: &str = "kosmo/mesh/status";

/// A text for a node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboundText {
    /// What the relay calls it.
    #[serde(default)]
    pub message_id: String,
    /// Who wrote it; the text names them for its reader.
    #[serde(default)]
    pub sender_user_id: String,
    /// Who is to read it.
    pub target_node_id: NodeNum,
    /// What is to be read, with all that shows where it comes from.
    pub text: String,
    /// How urgent it is, `normal` for most. A radio treats all texts alike.
    #[serde(default = "default_priority")]
    pub priority: String,
    /// How far it may go.
    #[serde(default = "default_hops")]
    pub max_hops: u32,
    /// Whether the target is to acknowledge it.
    #[serde(default)]
    pub want_ack: bool,
    /// When it was written, RFC 3339.
    #[serde(default)]
    pub created_at: String,
    /// How often it was sent before.
    #[serde(default)]
    pub retry_count: u32,
    /// The id that its packet is to have, and by which [`TextStatus`] names it. Where there is none the bridge draws one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packet_id: Option<u32>,
}

fn default_priority() -> String {
    "normal".into()
}

fn default_hops() -> u32 {
    DEFAULT_HOPS
}

/// A text that somebody wrote to the gateway's radio.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct InboundText {
    /// The writer's number and the packet's id, eight hexadecimal digits each: the same whenever it is told.
    pub message_id: String,
    /// Who wrote it.
    pub source_node_id: NodeNum,
    /// The radio that it was written to.
    pub gateway_node_id: NodeNum,
    /// What they wrote.
    pub text: String,
    /// How many hops it went, where that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hop_count: Option<u32>,
    /// How loud it was, dBm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rssi: Option<i32>,
    /// How well it stood out, dB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snr: Option<f32>,
    /// When the bridge got it, RFC 3339.
    #[serde(default)]
    pub received_at: String,
}

/// What became of an [`OutboundText`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TextStatus {
    /// Whom it was for.
    pub target_node_id: NodeNum,
    /// The radio that sent it.
    pub gateway_node_id: NodeNum,
    /// Its packet's id.
    pub packet_id: u32,
    /// A [`RoutingError`](crate::RoutingError), or one that is not listed there; 0 where the target has it.
    pub error: i32,
}

/// Texts and identities reach no log.
impl fmt::Debug for OutboundText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Outbound(…)")
    }
}

/// As that of [`OutboundText`].
impl fmt::Debug for InboundText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Inbound(…)")
    }
}

/// As that of [`OutboundText`].
impl fmt::Debug for TextStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Status({})", self.error)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json, to_value};

    use super::*;

    /// A document that is written again as it was read.
    fn round_trip<T: Serialize + for<'a> Deserialize<'a>>(document: Value) -> T {
        let parsed: T = from_value(document.clone()).unwrap();
        assert_eq!(to_value(&parsed).unwrap(), document);
        parsed
    }

    #[test]
    fn json_round_trips_and_debug_is_redacted() {
        let outbound: OutboundText = round_trip(json!({
            "message_id": "m", "sender_user_id": "!580e288e", "target_node_id": "!a1b2c3d4",
            "text": "Alice [web]: hello", "priority": "normal", "max_hops": 3, "want_ack": true,
            "created_at": "2026-12-21T09:20:00Z", "retry_count": 0, "packet_id": 287_454_722,
        }));
        let inbound: InboundText = round_trip(json!({
            "message_id": "a1b2c3d41122aa02", "source_node_id": "!a1b2c3d4",
            "gateway_node_id": "!658ea130", "text": "hello", "hop_count": 1, "rssi": -90, "snr": 8.5,
            "received_at": "2026-12-21T09:25:00Z",
        }));
        let status: TextStatus = round_trip(json!({
            "target_node_id": "!a1b2c3d4", "gateway_node_id": "!658ea130",
            "packet_id": 287_454_722, "error": 0,
        }));
        assert_eq!(status.target_node_id, outbound.target_node_id);
        let debug = format!("{outbound:?} {inbound:?} {status:?}");
        assert_eq!(debug, "Outbound(…) Inbound(…) Status(0)");
    }

    #[test]
    fn outbound_allows_missing_optional_and_unknown_fields() {
        let minimal = json!({"target_node_id": "!A1B2C3D4", "text": "hello", "colour": "red"});
        let parsed: OutboundText = from_value(minimal).unwrap();
        assert_eq!((parsed.max_hops, parsed.want_ack, parsed.packet_id), (3, false, None));
        let invalid = json!({"target_node_id": "!gateway01", "text": "hello"});
        assert!(from_value::<OutboundText>(invalid).is_err());
    }
}
