//! Counts the allocations needed to encode and decode frames.
//!
//! Unlike timings, allocation counts are the same on every machine, so they make a reliable
//! regression test.

use allocation_counter::measure;
use bytes::Bytes;

use crate::frame::{FrameDecoder, FrameHeader, FrameKind};

const FRAMES: usize = 128;

#[test]
fn encoding_never_allocates_and_decoding_allocates_at_most_twice_per_frame() {
    let payload = Bytes::from(vec![7; 256]);
    let mut lane = Vec::with_capacity(FRAMES * 512);
    let writing = measure(|| {
        for id in 0..FRAMES as u64 {
            let header = FrameHeader { kind: FrameKind::Request, id, deadline_ms: 5000 };
            lane.extend_from_slice(&header.encode(payload.len()));
            lane.extend_from_slice(&payload);
        }
    });
    assert_eq!(writing.count_total, 0);
    let mut input = Bytes::from(lane);
    let mut decoder = FrameDecoder::default();
    let mut frames = Vec::with_capacity(FRAMES);
    let reading = measure(|| {
        while let Some(frame) = decoder.decode(&mut input).unwrap() {
            frames.push(frame);
        }
    });
    assert_eq!(frames.len(), FRAMES);
    // Decoding may make two allocations per frame: one for the payload and one for the payload's
    // reference count.
    assert!(reading.count_total <= 2 * FRAMES as u64, "{reading:?}");
}
