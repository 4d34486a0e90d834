//! Checks the wire formats against the fixtures.

#[path = "../../fixtures/compat.rs"]
mod compat;

use bytes::Bytes;

use self::compat::Format;
use crate::{
    frame::{Frame, FrameDecoder, FrameHeader, FrameKind},
    quic::hello_fixture,
};

#[test]
fn wire_formats_match_release_fixtures() {
    compat::check(&formats());
}

fn frames() -> Vec<Frame> {
    let kinds =
        [FrameKind::Request, FrameKind::Response, FrameKind::Rejection, FrameKind::Notification];
    let frame = |(id, kind)| {
        let header = FrameHeader { kind, id, deadline_ms: 5_000 };
        Frame { header, payload: Bytes::from_static(b"ping") }
    };
    (7..).zip(kinds).map(frame).collect()
}

fn formats() -> Vec<Format> {
    let frames = frames();
    let encode = |frame: &Frame| [&frame.header.encode(4)[..], &frame.payload].concat();
    let encoded = frames.iter().map(encode).collect();
    let can_read = Box::new(move |index: usize, bytes: &[u8]| {
        let mut input = Bytes::copy_from_slice(bytes);
        FrameDecoder::default().decode(&mut input) == Ok(Some(frames[index].clone()))
    });
    let (hello, can_read_hello) = hello_fixture();
    vec![
        Format { name: "frame", encoded, can_read },
        Format {
            name: "hello",
            encoded: vec![hello],
            can_read: Box::new(move |_, bytes| can_read_hello(bytes)),
        },
    ]
}
