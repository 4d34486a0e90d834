//! How many allocations the WebSocket path costs a message: from the bytes of a client's frame to what
//! the cluster is asked, and from what it pushes to the bytes of a frame. The same work gives the same
//! count on every machine: a regression guard, since times on shared machines mean nothing. Where a
//! change lowers a figure, its bound goes down as well.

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

/// Asserts that `work` on a batch takes no more than so many allocations.
fn assert_max_allocations(bound: u64, label: &str, work: impl FnOnce()) {
    let allocations = measure(work).count_total;
    println!("{label}: {allocations} allocations, bound {bound}");
    assert!(
        allocations <= bound,
        "{label}: {allocations} allocations for {MESSAGES} messages, not {bound}"
    );
}

/// Frames of a client, as they come from its socket.
fn masked_frames(text: impl Fn(usize) -> String) -> Vec<u8> {
    let mut bytes = Vec::new();
    for number in 0..MESSAGES {
        write_masked_frame(&mut bytes, Opcode::Text, text(number).as_bytes(), [1, 2, 3, 4]);
    }
    bytes
}

/// Hands each message of `bytes` to `take`.
fn decode(bytes: &mut [u8], mut on_text: impl FnMut(&str)) {
    let mut decoder = Decoder::new(EndpointRole::Server, MAX_MESSAGE_BYTES);
    let consumed = decoder.feed(bytes, |event| {
        let DecodeEvent::Text(text) = event else { panic!("not a text: {event:?}") };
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
    assert_max_allocations(512, "taking 128 messages in", || {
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
    assert_max_allocations(640, "taking 128 acknowledgements in", || {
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
    assert_max_allocations(900, "writing 128 answers", || {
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
