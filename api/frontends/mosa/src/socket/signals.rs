//! Recognizes call offers and hang-ups among `video_signal` frames.
//!
//! The MOSA document does not define the content of these frames. A client can name the kind of a
//! signal in `signal_type`. For other clients, this module recognizes the usual WebRTC layouts.

use heliograph_cluster_api::{CALL_OFFER_TTL, SignalKind};

use crate::wire::fields::JsonObject;

/// The fields whose value may name the kind of a signal, in order of precedence.
const KIND_FIELDS: [&str; 6] = ["signal_type", "signalType", "signal", "action", "event", "type"];
/// The fields that may hold the signal as a nested object, such as an `RTCSessionDescription`.
const NESTED_FIELDS: [&str; 6] = ["signal", "data", "payload", "description", "sdp", "offer"];
/// The names of a hang-up, in lowercase and without separators.
const HANG_UP_NAMES: [&str; 9] =
    ["hangup", "bye", "end", "endcall", "callend", "cancel", "reject", "decline", "busy"];
/// Nesting depth up to which a frame is searched, as in `{"data":{"sdp":{"type":"offer"}}}`.
const MAX_DEPTH: usize = 2;
/// The start of every forwarded offer. All other forwarded frames start with `sender_id`.
const OFFER_PREFIX: &str = r#"{"offer_expires_ms":"#;

/// Returns the role of a `video_signal` frame in its call.
pub(super) fn kind(frame: &JsonObject<'_>) -> SignalKind {
    find_kind(frame, 0).unwrap_or(SignalKind::Other)
}

fn find_kind(object: &JsonObject<'_>, depth: usize) -> Option<SignalKind> {
    let named = KIND_FIELDS.iter().find_map(|field| {
        let name = object.string(field).ok()??;
        match name.to_ascii_lowercase().replace(['-', '_'], "").as_str() {
            "offer" | "calloffer" => Some(SignalKind::Offer),
            name if HANG_UP_NAMES.contains(&name) => Some(SignalKind::HangUp),
            _ => None,
        }
    });
    named.or_else(|| {
        NESTED_FIELDS.iter().filter(|_| depth < MAX_DEPTH).find_map(|field| {
            find_kind(&object.optional(field, "must be an object").ok()??, depth + 1)
        })
    })
}

/// Adds the expiry time to an offer from [`super::frames::ephemeral`]. An offer can wait in the
/// socket of a suspended app, which needs this time to know that the offer is stale.
pub(super) fn with_expiry(offer: &[u8], now_ms: u64) -> Vec<u8> {
    let expires_ms = now_ms + CALL_OFFER_TTL.as_millis() as u64;
    [format!("{OFFER_PREFIX}{expires_ms},").as_bytes(), &offer[1..]].concat()
}

/// Returns `true` if a forwarded frame is a call offer.
pub(super) fn is_offer(frame: &[u8]) -> bool {
    frame.starts_with(OFFER_PREFIX.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_layouts_are_recognized() {
        for (fields, expected) in [
            (r#""signal_type":"offer","content":"AAEC""#, SignalKind::Offer),
            (r#""signalType":"OFFER""#, SignalKind::Offer),
            (r#""signal":{"type":"offer","sdp":"v=0"}"#, SignalKind::Offer),
            (r#""data":{"sdp":{"type":"offer"}}"#, SignalKind::Offer),
            (r#""signal_type":"hangup""#, SignalKind::HangUp),
            (r#""action":"end_call""#, SignalKind::HangUp),
            (r#""payload":{"type":"bye"}"#, SignalKind::HangUp),
            (r#""signal":{"type":"answer","sdp":"offer"}"#, SignalKind::Other),
            (r#""signal_type":"candidate","candidate":"offer""#, SignalKind::Other),
            (r#""content":"AAEC","data":[1],"signal":7"#, SignalKind::Other),
        ] {
            let frame = format!(r#"{{"type":"video_signal",{fields}}}"#);
            assert_eq!(kind(&JsonObject::parse(frame.as_bytes()).unwrap()), expected, "{frame}");
        }
    }
}
