//! Unencrypted JSON messages that the relay and a bridge exchange over MQTT in plaintext mode.
//!
//! In this mode, the gateway radio sends and receives texts under its own identity.

use serde::{Deserialize, Deserializer, Serialize, de::IgnoredAny};

use crate::{DEFAULT_HOPS, NodeNum};

/// Topic prefix for [`OutboundText`] messages from the relay. The recipient's node id follows the
/// prefix.
pub const OUTBOUND_TOPIC_PREFIX: &str = "mesh/outbound/";
/// Topic on which a bridge publishes [`InboundText`] messages.
pub const INBOUND_TOPIC: &str = "kosmo/mesh/inbound";
/// Topic on which a bridge publishes [`TextStatus`] messages.
pub const STATUS_TOPIC: &str = "kosmo/mesh/status";

/// A text that the gateway radio should send to a mesh node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
// `Debug` redacts all fields to keep texts and identities out of logs.
#[debug("OutboundText(…)")]
pub struct OutboundText {
    /// The relay's id for the message.
    #[serde(default)]
    pub message_id: String,
    /// Id of the web user who wrote the text. The text itself also names the author.
    #[serde(default)]
    pub sender_user_id: String,
    /// Node number of the recipient.
    pub target_node_id: NodeNum,
    /// The text to send, including the prefix that identifies its author. A reaction has no prefix.
    pub text: String,
    /// Priority in the radio's transmit queue: `low`, `normal`, `high` or `urgent`.
    #[serde(default = "default_priority")]
    pub priority: String,
    /// Hop limit of the packet.
    #[serde(default = "default_hops")]
    pub max_hops: u32,
    /// Whether the recipient should send an acknowledgment.
    #[serde(default)]
    pub want_ack: bool,
    /// Creation time in RFC 3339 format.
    #[serde(default)]
    pub created_at: String,
    /// Number of earlier attempts to send this text.
    #[serde(default)]
    pub retry_count: u32,
    /// Id for the mesh packet, which [`TextStatus`] refers to. If absent, the bridge picks a random
    /// id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packet_id: Option<u32>,
    /// Id of the mesh packet that this text replies or reacts to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reply_to: Option<u32>,
    /// Whether the text is an emoji reaction to the packet `reply_to`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reaction: bool,
}

fn default_priority() -> String {
    "normal".into()
}

fn default_hops() -> u32 {
    DEFAULT_HOPS
}

/// Deserializes a value, or returns the default if the value is invalid.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Parsed<T> {
        Valid(T),
        Invalid(IgnoredAny),
    }
    Ok(match Parsed::deserialize(deserializer)? {
        Parsed::Valid(value) => value,
        Parsed::Invalid(_) => T::default(),
    })
}

/// A text that a mesh node sent to the gateway radio.
///
/// The bridge has the only copy of the text, so an optional field that is invalid counts as absent.
#[derive(Clone, PartialEq, Serialize, Deserialize, derive_more::Debug)]
// `Debug` redacts all fields to keep texts and identities out of logs.
#[debug("InboundText(…)")]
pub struct InboundText {
    /// The sender's node number followed by the packet id, as 8 hexadecimal digits each. Stays the
    /// same on redelivery.
    pub message_id: String,
    /// Node number of the sender.
    pub source_node_id: NodeNum,
    /// The gateway radio that received the text. Some bridges send a label instead of a node id.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub gateway_node_id: Option<NodeNum>,
    /// Content of the text message.
    pub text: String,
    /// Number of hops that the packet traveled, if known.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub hop_count: Option<u32>,
    /// Received signal strength, in dBm.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub rssi: Option<i32>,
    /// Signal-to-noise ratio, in dB.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub snr: Option<f32>,
    /// Time at which the bridge received the text, in RFC 3339 format.
    #[serde(default, deserialize_with = "or_default")]
    pub received_at: String,
    /// Id of the mesh packet that carried the text. Without it, the radio cannot match a reply to
    /// this text.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub packet_id: Option<u32>,
    /// Id of the mesh packet that this text replies or reacts to.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub reply_to: Option<u32>,
    /// Whether the text is an emoji reaction to the packet `reply_to`.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "std::ops::Not::not")]
    pub is_reaction: bool,
}

/// The delivery result of an [`OutboundText`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
// `Debug` shows only the error code, to keep identities out of logs.
#[debug("TextStatus({})", self.error)]
pub struct TextStatus {
    /// Node number of the recipient.
    pub target_node_id: NodeNum,
    /// The gateway radio that sent the text.
    pub gateway_node_id: NodeNum,
    /// Id of the mesh packet that carried the text.
    pub packet_id: u32,
    /// 0 if the text was delivered. Otherwise a [`RoutingError`](crate::RoutingError) value, or an
    /// unknown error code.
    pub error: i32,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json, to_value};

    use super::*;

    /// Parses `document` and asserts that it serializes back to the same JSON.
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
        assert_eq!(debug, "OutboundText(…) InboundText(…) TextStatus(0)");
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
