//! Tests of long messages on a 64 kbit/s link, in simulated time.

#![allow(clippy::unwrap_used, reason = "tests report failure by panicking")]

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use heliograph_websocket::{
    ConnectionHost, Protocol, SendBuffer, WebSocketConfig, WebSocketConnection,
    codec::{CloseCode, DecodeEvent, Decoder, EndpointRole, Flow, Opcode, write_masked_frame},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufWriter, DuplexStream},
    time::{Instant, sleep, timeout},
};

/// The link transfers this many bytes in each [`TICK`].
const BYTES_PER_TICK: usize = 800;
const TICK: Duration = Duration::from_millis(100);
const SOCKET_BYTES: usize = 16 * 1024;
/// A proxy that buffers more than the longest message.
const PROXY_BYTES: usize = 4 << 20;
const LONG_MESSAGE_BYTES: usize = 400_000;

/// Sends messages of the given sizes and a Ping. Closes the connection when it receives `close`.
struct Sender(Vec<usize>);

impl Protocol for Sender {
    fn on_text(&mut self, text: &str, out: &mut SendBuffer, _: &mut Context<'_>) -> Flow {
        if text == "close" {
            out.close(CloseCode::Restart);
        }
        Flow::Continue
    }

    fn poll(&mut self, out: &mut SendBuffer, _: &mut Context<'_>) {
        if !self.0.is_empty() {
            self.0.drain(..).for_each(|bytes| out.push_text(&vec![b'x'; bytes]));
            out.push_ping();
        }
    }
}

struct UnlimitedHost;

impl ConnectionHost for UnlimitedHost {
    fn try_reserve(&mut self, _: usize) -> bool {
        true
    }

    fn poll_drain(&mut self, _: &mut Context<'_>) -> Poll<Instant> {
        Poll::Pending
    }
}

#[derive(Debug, PartialEq)]
enum Event {
    Text(usize),
    Ping(Vec<u8>),
    Pong(Vec<u8>),
    Close(Option<u16>),
}

/// A client that reads at the speed of the link and answers Pings.
struct Client {
    stream: DuplexStream,
    decoder: Decoder,
    start: Instant,
    /// Each event so far, with the time since the start.
    events: Vec<(Duration, Event)>,
}

impl Client {
    fn new(stream: DuplexStream) -> Self {
        let decoder = Decoder::new(EndpointRole::Client, 2 << 20);
        Self { stream, decoder, start: Instant::now(), events: Vec::new() }
    }

    async fn send(&mut self, opcode: Opcode, payload: &[u8]) {
        self.stream.write_all(&frame(opcode, payload)).await.unwrap();
    }

    /// Reads until an event matches, and returns the time of that event.
    async fn read_until(&mut self, is_wanted: impl Fn(&Event) -> bool) -> Duration {
        while self.start.elapsed() < Duration::from_secs(600) {
            if let Some((at, _)) = self.events.iter().find(|(_, event)| is_wanted(event)) {
                return *at;
            }
            sleep(TICK).await;
            let pongs = self.read().await;
            self.stream.write_all(&pongs).await.unwrap();
        }
        panic!("the event did not arrive: {:?}", self.events);
    }

    /// Reads the bytes of one tick, if there are any. Returns the Pongs to send.
    async fn read(&mut self) -> Vec<u8> {
        let (mut buffer, mut pongs) = ([0; BYTES_PER_TICK], Vec::new());
        let Ok(read) = timeout(Duration::ZERO, self.stream.read(&mut buffer)).await else {
            return pongs;
        };
        let bytes = read.unwrap();
        assert!(bytes > 0, "the server disconnected after {:?}", self.start.elapsed());
        let result = self.decoder.feed(&mut buffer[..bytes], |event| {
            let event = match event {
                DecodeEvent::Text(text) => Event::Text(text.len()),
                DecodeEvent::Binary(_) => panic!("the server sends only text"),
                DecodeEvent::Ping(payload) => {
                    pongs.extend(frame(Opcode::Pong, payload));
                    Event::Ping(payload.to_vec())
                }
                DecodeEvent::Pong(payload) => Event::Pong(payload.to_vec()),
                DecodeEvent::Close(code) => Event::Close(code),
            };
            self.events.push((self.start.elapsed(), event));
            Flow::Continue
        });
        result.unwrap();
        pongs
    }

    /// Returns the longest time without a Pong. `dart:io` disconnects after two Ping intervals.
    fn longest_wait_for_pong(&self) -> Duration {
        let pongs = self.events.iter().filter(|(_, event)| matches!(event, Event::Pong(_)));
        let mut times: Vec<_> = pongs.map(|(at, _)| *at).collect();
        times.insert(0, Duration::ZERO);
        times.push(self.start.elapsed());
        times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap()
    }
}

fn frame(opcode: Opcode, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    write_masked_frame(&mut frame, opcode, payload, [1, 2, 3, 4]);
    frame
}

/// Runs `test` while a server sends messages of the given sizes to `stream`.
async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    sizes: &[usize],
    test: impl Future<Output = ()>,
) {
    let (config, sender) = (Arc::new(WebSocketConfig::default()), Box::new(Sender(sizes.to_vec())));
    let server = async {
        WebSocketConnection::new(stream, &Bytes::new(), config, sender, UnlimitedHost).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = server => {}
        () = test => {}
    }
}

fn link(buffer_bytes: usize) -> (DuplexStream, Client) {
    let (server, client) = tokio::io::duplex(buffer_bytes);
    (server, Client::new(client))
}

fn is_confirming_ping(event: &Event) -> bool {
    matches!(event, Event::Ping(nonce) if !nonce.is_empty())
}

#[tokio::test(start_paused = true)]
async fn pong_overtakes_long_message() {
    let (server, mut client) = link(SOCKET_BYTES);
    // Like TLS, this stream accepts data while the socket is blocked.
    let server = BufWriter::with_capacity(64 * 1024, server);
    serve(server, &[LONG_MESSAGE_BYTES], async {
        for round in 0..5 {
            let sent_at = client.start.elapsed();
            client.send(Opcode::Text, b"a message in front of the Ping").await;
            client.send(Opcode::Ping, &[round]).await;
            let delay = client.read_until(|event| *event == Event::Pong(vec![round])).await;
            assert!(delay < sent_at + Duration::from_secs(6), "{sent_at:?} to {delay:?}");
        }
        let arrival = client.read_until(|event| *event == Event::Text(LONG_MESSAGE_BYTES)).await;
        assert!(arrival < Duration::from_secs(52), "no data should be left unflushed: {arrival:?}");
    })
    .await;
}

/// `dart:io` corrupts a message if a control frame between its fragments has a payload. The Ping
/// that confirms a message must also come after that message.
#[tokio::test(start_paused = true)]
async fn control_frames_between_fragments_are_empty() {
    let (server, mut client) = link(SOCKET_BYTES);
    serve(server, &[LONG_MESSAGE_BYTES], async {
        client.send(Opcode::Ping, b"").await;
        client.read_until(is_confirming_ping).await;
        let is_empty = |event: &Event| [Event::Ping(vec![]), Event::Pong(vec![])].contains(event);
        let first = client.events.iter().map(|(_, event)| event).find(|event| !is_empty(event));
        assert_eq!(first, Some(&Event::Text(LONG_MESSAGE_BYTES)));
    })
    .await;
}

/// The server must not time out either, although it has written everything long before.
///
/// <https://github.com/sockjs/sockjs-node/pull/169>
#[tokio::test(start_paused = true)]
async fn heartbeats_continue_while_proxy_holds_all_data() {
    let backlog = [vec![1000; 1400], vec![1]].concat();
    for sizes in [&[1_400_000, 1_400_000, 1][..], &backlog] {
        let (server, mut client) = link(PROXY_BYTES);
        serve(server, sizes, async {
            client.read_until(|event| *event == Event::Text(1)).await;
            assert!(client.longest_wait_for_pong() < Duration::from_secs(2));
        })
        .await;
    }
}

/// <https://github.com/python-websockets/websockets/issues/1005>
#[tokio::test(start_paused = true)]
async fn client_gets_pongs_while_its_ping_waits_behind_long_upload() {
    let (server, mut client) = link(SOCKET_BYTES);
    serve(server, &[], async {
        for chunk in frame(Opcode::Text, &vec![b'x'; LONG_MESSAGE_BYTES]).chunks(BYTES_PER_TICK) {
            client.stream.write_all(chunk).await.unwrap();
            sleep(TICK).await;
            // The client cannot reply to Pings in the middle of its frame.
            drop(client.read().await);
        }
        assert!(client.longest_wait_for_pong() < Duration::from_secs(2));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn close_code_does_not_wait_for_long_message() {
    let (server, mut client) = link(SOCKET_BYTES);
    serve(server, &[LONG_MESSAGE_BYTES], async {
        client.send(Opcode::Text, b"close").await;
        let arrival = client.read_until(|event| *event == Event::Close(Some(1012))).await;
        assert!(arrival < Duration::from_secs(6), "{arrival:?}");
        assert!(!client.events.iter().any(|(_, event)| is_confirming_ping(event)));
        let (_, before_close) = &client.events[client.events.len() - 2];
        assert_eq!(*before_close, Event::Pong(vec![0]), "dart:io needs this Pong to see the code");
    })
    .await;
}

/// Closing a socket with unread data resets the connection, and the client then loses the last
/// frames, such as the reason why its authentication failed.
///
/// <https://github.com/websockets/ws/issues/710>
#[tokio::test(start_paused = true)]
async fn closing_server_reads_frames_that_the_client_has_already_sent() {
    let (server, mut client) = link(SOCKET_BYTES);
    serve(server, &[], async {
        let frames = [frame(Opcode::Text, b"close"), frame(Opcode::Text, &vec![b'x'; 100_000])];
        client.stream.write_all(&frames.concat()).await.unwrap();
        client.read_until(|event| *event == Event::Close(Some(1012))).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn ping_flood_from_client_that_does_not_read_is_not_buffered() {
    let (server, mut client) = link(SOCKET_BYTES);
    serve(server, &[LONG_MESSAGE_BYTES], async {
        let flood = frame(Opcode::Ping, &[0; 125]).repeat(1000);
        assert!(timeout(Duration::from_secs(10), client.stream.write_all(&flood)).await.is_err());
    })
    .await;
}
