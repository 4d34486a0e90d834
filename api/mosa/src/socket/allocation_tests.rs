//! Regression tests for the number of heap allocations per WebSocket message.
//!
//! The tests cover parsing a client's frames and writing outgoing frames. Unlike timings,
//! allocation counts are the same on every machine. When a change reduces a count, lower its bound
//! too.

use allocation_counter::measure;
use heliograph_cluster_api::{
    ClientPolicy,
    model::{DeviceId, Message, MessageId, Priority},
};

use heliograph_websocket::{
    SendBuffer,
    codec::{DecodeEvent, Decoder, EndpointRole, Flow, Opcode, write_masked_frame},
};

use super::frames;
use crate::{
    public_urls::PublicUrls,
    wire::{
        fields::JsonObject,
        message::{MessageRequest, parse_acknowledgement, write_message},
    },
};

const MESSAGES: usize = 128;
const MAX_MESSAGE_BYTES: usize = 256 << 10;

/// Asserts that `work` makes at most `bound` heap allocations.
fn assert_max_allocations(bound: u64, label: &str, work: impl FnOnce()) {
    let allocations = measure(work).count_total;
    println!("{label}: {allocations} allocations, bound {bound}");
    assert!(
        allocations <= bound,
        "{label}: {allocations} allocations for {MESSAGES} messages, expected at most {bound}"
    );
}

/// Returns a batch of masked WebSocket text frames, as a client would send them.
fn masked_frames(text: impl Fn(usize) -> String) -> Vec<u8> {
    let mut bytes = Vec::new();
    for number in 0..MESSAGES {
        write_masked_frame(&mut bytes, Opcode::Text, text(number).as_bytes(), [1, 2, 3, 4]);
    }
    bytes
}

/// Decodes the WebSocket frames in `bytes` and passes each text message to `on_text`.
fn decode(bytes: &mut [u8], mut on_text: impl FnMut(&str)) {
    let mut decoder = Decoder::new(EndpointRole::Server, MAX_MESSAGE_BYTES);
    let consumed = decoder.feed(bytes, |event| {
        let DecodeEvent::Text(text) = event else { panic!("expected a text frame, got {event:?}") };
        on_text(text);
        Flow::Continue
    });
    assert_eq!(consumed.unwrap(), bytes.len());
}

#[test]
fn parsing_messages_stays_within_allocation_budget() {
    let content = "A".repeat(344);
    let mut bytes = masked_frames(|number| {
        format!(
            r#"{{"type":"message","recipient_id":"box-{number}","message_id":"{number:032x}","content":"{content}"}}"#
        )
    });
    let mut requests = Vec::with_capacity(MESSAGES);
    assert_max_allocations(512, "parsing 128 messages", || {
        decode(&mut bytes, |text| {
            let object = JsonObject::parse(text.as_bytes()).unwrap();
            assert_eq!(object.string("type").unwrap().as_deref(), Some("message"));
            let request = MessageRequest::parse(&object, &ClientPolicy::default()).unwrap();
            requests.push(request);
        });
    });
    assert_eq!(requests.len(), MESSAGES);
}

#[test]
fn parsing_acks_stays_within_allocation_budget() {
    let mut bytes =
        masked_frames(|number| format!(r#"{{"type":"ack","message_ids":["{number:032x}"]}}"#));
    let mut count = 0;
    assert_max_allocations(640, "parsing 128 acknowledgements", || {
        decode(&mut bytes, |text| {
            let object = JsonObject::parse(text.as_bytes()).unwrap();
            count += parse_acknowledgement(&object).unwrap().len();
        });
    });
    assert_eq!(count, MESSAGES);
}

#[test]
fn writing_messages_and_responses_stays_within_allocation_budget() {
    let recipient = DeviceId::new("box-7").unwrap();
    let message = |number: usize| Message {
        seq: number as u64,
        priority: Priority::Normal,
        sender: DeviceId::new("device-0123456789").unwrap(),
        message_id: MessageId::new(&format!("{number:032x}")).unwrap(),
        accepted_ms: 1_800_000_000_000,
        expires_ms: 1_900_000_000_000,
        content: vec![7; 256].into(),
        blob: None,
    };
    let messages: Vec<_> = (0..MESSAGES).map(message).collect();
    let mut out = SendBuffer::default();
    let mut buffer = Vec::with_capacity(1024);
    assert_max_allocations(150, "writing 128 messages", || {
        for message in &messages {
            buffer.clear();
            write_message(&mut buffer, message, &recipient, &PublicUrls::default());
            out.push_text(&buffer);
        }
    });
    assert_max_allocations(900, "writing 128 responses", || {
        for message in &messages {
            out.push_text(&frames::accepted(
                message.message_id.as_str(),
                message.accepted_ms,
                false,
                None,
            ));
        }
    });
    assert!(!out.is_empty());
}
