//! Fuzz targets for request parsing.
//!
//! A target accepts arbitrary bytes and panics if an invariant is violated. `chaos-tests/fuzz/` runs the
//! targets under libFuzzer, and a unit test runs them on a stored corpus.

use heliograph_cluster_api::Settings;

use crate::{
    auth::registration::parse_registration,
    devices::api_keys::parse_revocation,
    wire::{fields::JsonObject, message},
};

/// Parses the input as each type of request body. Checks that accepted requests are within the
/// limits and that the fields survive a serialization round trip.
pub fn request(input: &[u8]) {
    let Ok(object) = JsonObject::parse(input) else { return };
    let settings = Settings::default();
    if let Ok(message::MessageRequest { message: request, .. }) =
        message::MessageRequest::parse(&object, &settings)
    {
        assert!(!request.content.is_empty() && request.content.len() <= settings.message_size);
        assert!(request.ttl.is_none_or(|ttl| !ttl.is_zero() && ttl <= settings.max_ttl));
    }
    if let Ok(items) = message::parse_acknowledgement(&object) {
        assert!(items.len() <= message::MAX_ACK_ITEMS);
    }
    let _ = parse_registration(&object);
    let _ = parse_revocation(&object);
    let mut encoded = vec![b'{'];
    for (index, (name, value)) in object.fields().enumerate() {
        if index > 0 {
            encoded.push(b',');
        }
        message::write_json_string(&mut encoded, name);
        encoded.push(b':');
        encoded.extend_from_slice(value.get().as_bytes());
    }
    encoded.push(b'}');
    let reparsed = JsonObject::parse(&encoded).expect("re-encoded fields are valid JSON");
    let pairs = |object: &JsonObject<'_>| -> Vec<(String, String)> {
        object.fields().map(|(name, value)| (name.to_owned(), value.get().to_owned())).collect()
    };
    assert_eq!(pairs(&reparsed), pairs(&object));
}

#[cfg(test)]
#[path = "../../../../chaos-tests/fuzz/corpus.rs"]
mod corpus;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_corpus_passes() {
        corpus::run("mosa", request);
    }
}
