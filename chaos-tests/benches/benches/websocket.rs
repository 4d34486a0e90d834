//! Benchmarks WebSocket frame decoding, encoding and masking on one core.
//!
//! Run with `cargo bench --bench websocket`.

use std::hint::black_box;

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use heliograph_websocket::codec::{
    Decoder, DecodeEvent, Flow, Opcode, EndpointRole, apply_mask, write_frame, write_masked_frame,
};

/// Frames per buffer. A socket holds about this many after a few milliseconds with 128 messages in
/// flight.
const FRAMES: usize = 64;
const MAX_MESSAGE_BYTES: usize = 256 << 10;
const MASK: [u8; 4] = [0x37, 0xfa, 0x21, 0x3d];

/// Returns the JSON of a client's `message` frame with `content_bytes` bytes of content.
fn text(content_bytes: usize) -> String {
    let content = "A".repeat(content_bytes.div_ceil(3) * 4);
    format!(
        r#"{{"type":"message","recipient_id":"device-0123456789","message_id":"0123456789abcdef0123456789abcdef","content":"{content}"}}"#
    )
}

fn masked_frames(content_bytes: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    for _ in 0..FRAMES {
        write_masked_frame(&mut bytes, Opcode::Text, text(content_bytes).as_bytes(), MASK);
    }
    bytes
}

fn decode(bytes: &mut [u8], chunk_size: usize) -> usize {
    let mut decoder = Decoder::new(EndpointRole::Server, MAX_MESSAGE_BYTES);
    let mut decoded_bytes = 0;
    for chunk in bytes.chunks_mut(chunk_size) {
        let result = decoder.feed(chunk, |event| {
            if let DecodeEvent::Text(text) = event {
                decoded_bytes += text.len();
            }
            Flow::Continue
        });
        result.expect("the generated frames are valid");
    }
    decoded_bytes
}

fn decoding(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("websocket_decode");
    for content_bytes in [256, 16 << 10] {
        let bytes = masked_frames(content_bytes);
        group.throughput(Throughput::Elements(FRAMES as u64));
        // Decode the frames once from a single read, and once from packet-sized reads.
        for (mode, chunk_size) in [("whole", bytes.len()), ("pieces", 1400)] {
            let name = BenchmarkId::new(mode, content_bytes);
            group.bench_function(name, |bencher| {
                // Decoding unmasks the buffer in place, so each iteration needs a fresh copy.
                bencher.iter_batched(
                    || bytes.clone(),
                    |mut bytes| black_box(decode(&mut bytes, chunk_size)),
                    BatchSize::LargeInput,
                );
            });
        }
    }
    group.finish();
}

fn encoding(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("websocket_encode");
    for content_bytes in [256, 16 << 10] {
        let text = text(content_bytes);
        let mut out = Vec::with_capacity(FRAMES * (text.len() + 16));
        group.throughput(Throughput::Elements(FRAMES as u64));
        group.bench_function(BenchmarkId::from_parameter(content_bytes), |bencher| {
            bencher.iter(|| {
                out.clear();
                for _ in 0..FRAMES {
                    write_frame(&mut out, Opcode::Text, text.as_bytes());
                }
                black_box(out.len())
            });
        });
    }
    group.finish();
}

fn masking(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("websocket_mask");
    let mut payload = vec![7; 64 << 10];
    group.throughput(Throughput::Bytes(payload.len() as u64));
    group.bench_function("64 KiB", |bencher| {
        bencher.iter(|| apply_mask(black_box(&mut payload), MASK, 0));
    });
    group.finish();
}

criterion_group!(benches, decoding, encoding, masking);
criterion_main!(benches);
