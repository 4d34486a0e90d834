//! Slow lines, in simulated time: a client that reads on is never cut, one that stops is.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

use super::*;
use crate::codec::{Opcode, write_masked_frame};

/// What a socket takes while its peer reads nothing, and by what a window opens at most.
const SOCKET_BUFFER_BYTES: usize = 64 * 1024;
/// The frames of a message that fits a row, and of the largest.
const FRAME_SIZES: [usize; 2] = [82 * 1024, 1400 * 1024];
/// A line of 12 kbit/s.
const BYTES_PER_SECOND: usize = 1500;

/// Has so many frames to send, and of what length.
struct BacklogSender(usize, usize);

impl Protocol for BacklogSender {
    fn on_text(&mut self, _: &str, _: &mut SendBuffer, _: &mut Context<'_>) -> Flow {
        Flow::Continue
    }

    fn poll(&mut self, out: &mut SendBuffer, _: &mut Context<'_>) {
        while out.is_empty() && self.0 > 0 {
            out.push_text(&vec![b'x'; self.1]);
            self.0 -= 1;
        }
    }
}

/// Has one of the largest frames to send once it is told to.
struct TriggeredSender(Arc<AtomicBool>);

impl Protocol for TriggeredSender {
    fn on_text(&mut self, _: &str, _: &mut SendBuffer, _: &mut Context<'_>) -> Flow {
        Flow::Continue
    }

    fn poll(&mut self, out: &mut SendBuffer, _: &mut Context<'_>) {
        if self.0.swap(false, Ordering::Relaxed) {
            out.push_text(&vec![b'x'; FRAME_SIZES[1]]);
        }
    }
}

/// Always has something to say, and counts what it hears.
struct FloodingSender(Arc<AtomicUsize>);

impl Protocol for FloodingSender {
    fn on_text(&mut self, _: &str, _: &mut SendBuffer, _: &mut Context<'_>) -> Flow {
        self.0.fetch_add(1, Ordering::Relaxed);
        Flow::Continue
    }

    fn poll(&mut self, out: &mut SendBuffer, _: &mut Context<'_>) {
        while out.has_capacity() {
            out.push_text(&[b'x'; 500]);
        }
    }
}

/// Has memory for all, and stays.
struct UnlimitedHost;

impl ConnectionHost for UnlimitedHost {
    fn try_reserve(&mut self, _: usize) -> bool {
        true
    }

    fn poll_drain(&mut self, _: &mut FastRng, _: &mut Context<'_>) -> Poll<Instant> {
        Poll::Pending
    }
}

fn connection(
    frames: usize,
    bytes: usize,
) -> (WebSocketConnection<DuplexStream, UnlimitedHost>, DuplexStream) {
    connect_with_protocol(Box::new(BacklogSender(frames, bytes)))
}

fn connect_with_protocol(
    protocol: Box<dyn Protocol>,
) -> (WebSocketConnection<DuplexStream, UnlimitedHost>, DuplexStream) {
    let (server, client) = duplex(SOCKET_BUFFER_BYTES);
    let (config, rng) = (Arc::new(WebSocketConfig::default()), FastRng::from_os_rng());
    (WebSocketConnection::new(server, &Bytes::new(), config, protocol, UnlimitedHost, rng), client)
}

/// Reads `chunk` bytes at a time at the line's pace, answers Pings, and tells how many frames came
/// whole before the end.
async fn read_slowly(mut client: DuplexStream, frames: usize, chunk_bytes: usize) -> usize {
    let mut decoder = Decoder::new(EndpointRole::Client, 2 << 20);
    let (mut received, mut buffer) = (0, vec![0; chunk_bytes]);
    while received < frames {
        let delay = Duration::from_secs_f64(chunk_bytes as f64 / BYTES_PER_SECOND as f64);
        tokio::time::sleep(delay).await;
        let bytes = client.read(&mut buffer).await.unwrap();
        if bytes == 0 {
            break;
        }
        let mut pongs = Vec::new();
        let result = decoder.feed(&mut buffer[..bytes], |event| {
            match event {
                DecodeEvent::Text(_) => received += 1,
                DecodeEvent::Ping(nonce) => {
                    write_masked_frame(&mut pongs, Opcode::Pong, nonce, [1, 2, 3, 4]);
                }
                other => panic!("{other:?} after {received} frames"),
            }
            Flow::Continue
        });
        result.unwrap();
        client.write_all(&pongs).await.unwrap();
    }
    received
}

#[tokio::test(start_paused = true)]
async fn slow_reader_is_not_disconnected() {
    for (bytes, frames) in FRAME_SIZES.into_iter().zip([40, 3]) {
        // At once as the line brings it, and as a window of TCP opens.
        for chunk_bytes in [BYTES_PER_SECOND, SOCKET_BUFFER_BYTES] {
            let (connection, client) = connection(frames, bytes);
            let reading = read_slowly(client, frames, chunk_bytes);
            let received = tokio::select! {
                received = reading => received,
                () = connection => panic!("the server ended it"),
            };
            assert_eq!(received, frames);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_reader_is_disconnected_after_write_timeout() {
    let (connection, mut client) = connection(40, FRAME_SIZES[0]);
    let start = Instant::now();
    // It goes on to speak, and to answer Pings that it has not read.
    let sending = async {
        for nonce in 0_u64.. {
            let mut frames = Vec::new();
            write_masked_frame(&mut frames, Opcode::Pong, &nonce.to_be_bytes(), [1, 2, 3, 4]);
            write_masked_frame(&mut frames, Opcode::Text, b"{}", [1, 2, 3, 4]);
            if client.write_all(&frames).await.is_err() {
                break;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        () = connection => {}
        () = sending => {}
    }
    let config = WebSocketConfig::default();
    let max_elapsed = config.write_timeout + config.close_timeout + Duration::from_secs(1);
    assert!(start.elapsed() <= max_elapsed, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn back_to_back_messages_do_not_trigger_message_timeout() {
    let mut frames = Vec::new();
    for _ in 0..100 {
        write_masked_frame(&mut frames, Opcode::Text, &[b'x'; 5000], [1, 2, 3, 4]);
    }
    let (connection, mut client) = connection(0, 0);
    // No part ends where a message does.
    let sending = async {
        for chunk in frames.chunks(BYTES_PER_SECOND) {
            client.write_all(chunk).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        () = connection => panic!("the server ended it"),
        () = sending => {}
    }
}

/// Nothing more is read while a large frame waits for a slow line.
#[tokio::test(start_paused = true)]
async fn message_timeout_is_suspended_while_reads_are_paused() {
    let trigger = Arc::new(AtomicBool::new(false));
    let (connection, mut client) =
        connect_with_protocol(Box::new(TriggeredSender(Arc::clone(&trigger))));
    let mut frame = Vec::new();
    write_masked_frame(&mut frame, Opcode::Text, &[b'x'; 500], [1, 2, 3, 4]);
    let client_task = async {
        client.write_all(&frame[..100]).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        trigger.store(true, Ordering::Relaxed);
        client.write_all(&frame[100..200]).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        client.write_all(&frame[200..]).await.unwrap();
        read_slowly(client, 1, BYTES_PER_SECOND).await
    };
    tokio::select! {
        received = client_task => assert_eq!(received, 1),
        () = connection => panic!("the server ended it"),
    }
}

#[tokio::test(start_paused = true)]
async fn incomplete_message_times_out_but_slow_message_does_not() {
    let mut frame = Vec::new();
    write_masked_frame(&mut frame, Opcode::Text, &vec![b'x'; FRAME_SIZES[0]], [1, 2, 3, 4]);
    let (connection, mut client) = connection(0, 0);
    let start = Instant::now();
    let sending = async {
        for chunk in frame.chunks(BYTES_PER_SECOND).chain([&frame[..100]]) {
            client.write_all(chunk).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        () = connection => {}
        () = sending => {}
    }
    let transfer_time = Duration::from_secs((FRAME_SIZES[0] / BYTES_PER_SECOND) as u64);
    let config = WebSocketConfig::default();
    let min_elapsed = transfer_time + config.message_timeout;
    let max_elapsed = min_elapsed + config.close_timeout + Duration::from_secs(3);
    assert!((min_elapsed..=max_elapsed).contains(&start.elapsed()), "{:?}", start.elapsed());
}

/// Phones acknowledge and are gone, with more on its way to them.
#[tokio::test(start_paused = true)]
async fn messages_sent_before_disconnect_are_processed() {
    const SENT_MESSAGES: usize = 500;
    let received = Arc::new(AtomicUsize::new(0));
    let (connection, mut client) =
        connect_with_protocol(Box::new(FloodingSender(Arc::clone(&received))));
    let mut frames = Vec::new();
    for _ in 0..SENT_MESSAGES {
        write_masked_frame(&mut frames, Opcode::Text, b"{}", [1, 2, 3, 4]);
    }
    client.write_all(&frames).await.unwrap();
    drop(client);
    connection.await;
    assert_eq!(received.load(Ordering::Relaxed), SENT_MESSAGES);
}
