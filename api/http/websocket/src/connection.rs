//! The task that owns a WebSocket and handles reads, writes, keep-alives and closing.
//!
//! The task is a hand-written future, so that an idle connection takes only a few hundred bytes.
//! All deadlines share one timer.

use std::{
    future::Future,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use ::metrics::counter;
use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep_until},
};

use crate::{
    Cleanup, ConnectionHost, Protocol, SendBuffer, WebSocketConfig, buffer_pool,
    codec::{CloseCode, DecodeEvent, Decoder, EndpointRole, Flow, ProtocolError},
    metrics::{self, CLOSES},
};

/// Number of unanswered keep-alive Pings after which the connection is dropped.
const MAX_MISSED_PINGS: u8 = 2;
/// Number of unanswered Pings after which the connection is dropped, for a peer that is behind with
/// reading. Such a peer sees the Pings only after it has read all earlier data.
///
/// At 12 kbit/s, reading a 64 KiB socket buffer takes 44 s. This limit allows enough time, because
/// 4 Ping intervals last at least 100 s.
const MAX_MISSED_PINGS_WITH_BACKLOG: u8 = 4;
/// Maximum size of one write, which is the size of one TLS record. TLS would otherwise accept 64
/// KiB from a blocked connection, and a Pong would have to wait behind them.
const MAX_WRITE_BYTES: usize = 16 * 1024;
/// Input after which the peer gets an unsolicited Pong, because its own Ping may be waiting behind
/// a long upload. 4 KiB takes 2.7 s at 12 kbit/s.
const UPLOAD_PONG_BYTES: usize = 4 * 1024;
/// Minimum interval between such Pongs, so that a fast upload causes few of them.
const UPLOAD_PONG_INTERVAL: Duration = Duration::from_secs(1);
/// Additional time for the closing handshake with a slow peer that is still reading. At 64 kbit/s,
/// the data in the socket and in the TLS buffer takes about 5 s.
const SLOW_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

enum State {
    Open(Box<dyn Protocol>),
    /// A Close frame has been queued. The connection ends on the peer's Close frame, EOF or the
    /// deadline.
    Closing {
        deadline: Instant,
        protocol_error: bool,
    },
    /// The closing handshake is complete, apart from flushing our remaining output.
    Closed {
        deadline: Instant,
    },
}

/// Progress of draining this connection when the node shuts down.
enum DrainState {
    /// The node is not draining.
    NotDraining,
    /// The node is draining, and this connection will be asked to close at the given time.
    Scheduled(Instant),
    /// The node is draining, and the connection's application protocol has been asked to close the
    /// connection.
    Notified,
}

/// State of the stream's write side.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteState {
    Flushed,
    /// The stream may hold written data that it has not passed to the socket, as TLS does.
    Unflushed,
    /// A write has failed. Data that the peer already sent is still read.
    Failed,
}

/// Whether the closing handshake gets [`SLOW_CLOSE_TIMEOUT`] in addition to the normal timeout.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CloseExtension {
    Unavailable,
    /// The peer has read data since the Close frame was queued.
    Available,
    Used,
}

/// The server side of a WebSocket connection. This future completes when the connection ends.
pub struct WebSocketConnection<S, H> {
    stream: S,
    config: Arc<WebSocketConfig>,
    state: State,
    decoder: Decoder,
    /// Bytes that were read but not decoded yet, because decoding is paused.
    undecoded: Vec<u8>,
    out: SendBuffer,
    /// Time at which the current incomplete message started to arrive.
    partial_message_since: Option<Instant>,
    /// The server that hosts this connection. It tracks the memory used by incomplete input and
    /// unsent output, and signals when the node is draining.
    host: H,
    /// Time since which writes have been blocked with no sign that the peer is reading.
    stalled_since: Option<Instant>,
    write_state: WriteState,
    close_extension: CloseExtension,
    /// Bytes read since the last Pong that was sent because of an upload.
    upload_bytes: usize,
    /// Earliest time for the next such Pong.
    next_upload_pong_at: Instant,
    /// The time at which the application protocol's bandwidth limit allows reading or writing
    /// again.
    throttled_until: Option<Instant>,
    next_ping_at: Instant,
    peer_active: bool,
    missed_pings: u8,
    drain_state: DrainState,
    timer: Pin<Box<Sleep>>,
    /// The future that [`Protocol::on_closed`] returned, until it completes.
    cleanup: Option<Cleanup>,
    /// Whether the socket is no longer used.
    has_ended: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin, H: ConnectionHost> WebSocketConnection<S, H> {
    /// Creates a connection after the handshake. `initial_input` holds any bytes that were read
    /// along with the handshake.
    pub fn new(
        stream: S,
        initial_input: &Bytes,
        config: Arc<WebSocketConfig>,
        protocol: Box<dyn Protocol>,
        host: H,
    ) -> Self {
        let next_ping_at = Instant::now() + config.jittered_ping_interval();
        let out = SendBuffer::new(rand::random());
        Self {
            stream,
            decoder: Decoder::new(EndpointRole::Server, config.max_message_bytes),
            config,
            state: State::Open(protocol),
            undecoded: initial_input.to_vec(),
            out,
            partial_message_since: None,
            host,
            stalled_since: None,
            write_state: WriteState::Flushed,
            close_extension: CloseExtension::Unavailable,
            upload_bytes: 0,
            next_upload_pong_at: Instant::now() + UPLOAD_PONG_INTERVAL,
            throttled_until: None,
            next_ping_at,
            peer_active: true,
            missed_pings: 0,
            drain_state: DrainState::NotDraining,
            timer: Box::pin(sleep_until(next_ping_at)),
            cleanup: None,
            has_ended: false,
        }
    }

    fn poll_connection(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Check whether the node is draining only once, outside the loop, because the check takes
        // two locks that all connections share. If a drain starts later, it wakes this task.
        if let DrainState::NotDraining = self.drain_state
            && let Poll::Ready(drain_at) = self.host.poll_drain(cx)
        {
            self.drain_state = DrainState::Scheduled(drain_at);
        }
        loop {
            self.drain_if_due();
            if let State::Open(protocol) = &mut self.state {
                protocol.poll(&mut self.out, cx);
            }
            self.start_close_if_requested();
            let mut made_progress = false;
            match self.poll_write(cx)? {
                Poll::Ready(WriteOutcome::Progress) => made_progress = true,
                Poll::Ready(WriteOutcome::Idle) if self.should_shut_down_write() => {
                    // Shut down the write side of the socket. The peer should then close its side
                    // soon. If it does not, the close timeout ends the connection.
                    let shutdown = Pin::new(&mut self.stream).poll_shutdown(cx);
                    if shutdown.is_ready() && matches!(self.state, State::Closed { .. }) {
                        return shutdown;
                    }
                }
                _ => {}
            }
            match self.poll_input(cx)? {
                Poll::Ready(ReadOutcome::Data) => made_progress = true,
                Poll::Ready(ReadOutcome::Eof) => return Poll::Ready(Ok(())),
                Poll::Pending => {}
            }
            match self.poll_timer(cx) {
                Poll::Ready(TimerOutcome::Continue) => made_progress = true,
                Poll::Ready(TimerOutcome::Disconnect) => return Poll::Ready(Ok(())),
                Poll::Pending => {}
            }
            made_progress |= self.update_memory_usage()?;
            if !made_progress {
                return Poll::Pending;
            }
        }
    }

    /// Updates the connection's memory reservation to the number of buffered bytes. If there is not
    /// enough memory, starts closing the connection and returns `true`.
    ///
    /// # Errors
    /// Fails if the connection is closing already, and its output needs more than one write.
    fn update_memory_usage(&mut self) -> io::Result<bool> {
        let bytes = self.decoder.buffered_bytes() + self.undecoded.len() + self.out.held_bytes();
        if self.host.try_reserve(bytes) {
            Ok(false)
        } else if matches!(self.state, State::Open(_)) {
            self.out.close(CloseCode::TryAgainLater);
            Ok(true)
        } else if self.out.held_bytes() > MAX_WRITE_BYTES {
            Err(io::ErrorKind::OutOfMemory.into())
        } else {
            Ok(false)
        }
    }

    fn drain_if_due(&mut self) {
        if let DrainState::Scheduled(drain_at) = self.drain_state
            && drain_at <= Instant::now()
        {
            self.drain_state = DrainState::Notified;
            if let State::Open(protocol) = &mut self.state {
                protocol.on_drain(&mut self.out);
            }
        }
    }

    fn should_shut_down_write(&self) -> bool {
        matches!(self.state, State::Closed { .. } | State::Closing { protocol_error: true, .. })
    }

    /// Queues the Close frame if a close has been requested.
    fn start_close_if_requested(&mut self) {
        if let (Some(code), State::Open(_)) = (self.out.requested_close(), &self.state) {
            self.close(code, false);
        }
    }

    fn close(&mut self, code: CloseCode, protocol_error: bool) {
        counter!(CLOSES, "code" => code.code().to_string()).increment(1);
        self.out.write_close(Some((code.code(), code.reason())));
        self.end_protocol(State::Closing { deadline: self.close_deadline(), protocol_error });
    }

    fn close_deadline(&self) -> Instant {
        Instant::now() + self.config.close_timeout
    }

    /// Gives a slow peer that is still reading a last chance to get the close code. The unwritten
    /// messages are dropped. Returns `false` if the connection should end now.
    fn extend_close(&mut self, now: Instant) -> bool {
        if self.close_extension != CloseExtension::Available || self.out.is_empty() {
            return false;
        }
        self.close_extension = CloseExtension::Used;
        self.out.skip_to_close();
        if let State::Closing { deadline, .. } | State::Closed { deadline } = &mut self.state {
            *deadline = now + SLOW_CLOSE_TIMEOUT;
        }
        true
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<WriteOutcome>> {
        if self.write_state == WriteState::Failed {
            self.out.discard();
            return Poll::Ready(Ok(WriteOutcome::Idle));
        }
        match self.poll_flush(cx) {
            Poll::Ready(Err(_)) if matches!(self.state, State::Open(_)) => {
                // Keep reading after a write error, so that the client's last messages are not
                // lost. Mobile clients often send acknowledgments and then disconnect while the
                // server is still sending.
                self.write_state = WriteState::Failed;
                self.stalled_since = Some(Instant::now());
                Poll::Ready(Ok(WriteOutcome::Progress))
            }
            result => result,
        }
    }

    /// Writes as much pending output as the socket and the throttle allow.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<WriteOutcome>> {
        loop {
            // Flush after each write, so that TLS never holds more than one write.
            if self.write_state == WriteState::Unflushed {
                let flush = Pin::new(&mut self.stream).poll_flush(cx)?;
                ready!(self.track_stall(flush));
                self.write_state = WriteState::Flushed;
            }
            if self.out.is_empty() {
                return Poll::Ready(Ok(WriteOutcome::Idle));
            }
            let Some(max_bytes) = self.check_throttle(|protocol| protocol.write_allowance()) else {
                // Treat the peer as active while the bandwidth limit delays the output. The delayed
                // output may include a Ping, and the peer cannot answer a Ping that has not been
                // sent.
                self.peer_active = true;
                return Poll::Pending;
            };
            let chunk = self.out.next_chunk();
            let chunk = &chunk[..chunk.len().min(max_bytes).min(MAX_WRITE_BYTES)];
            let write = Pin::new(&mut self.stream).poll_write(cx, chunk)?;
            let bytes = ready!(self.track_stall(write));
            if bytes == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.write_state = WriteState::Unflushed;
            let is_empty = self.out.advance(bytes);
            if let State::Open(protocol) = &mut self.state {
                protocol.on_bytes_written(bytes);
                if is_empty {
                    protocol.on_flushed();
                }
            }
            if is_empty {
                return Poll::Ready(Ok(WriteOutcome::Progress));
            }
        }
    }

    /// Records whether a write or a flush has blocked, and returns its result.
    fn track_stall<T>(&mut self, poll: Poll<T>) -> Poll<T> {
        if poll.is_pending() {
            self.stalled_since.get_or_insert_with(Instant::now);
            self.out.on_write_blocked();
        } else if self.stalled_since.take().is_some() {
            // If a blocked write now succeeds, the peer has read data, so treat the peer as active.
            // Waiting for a Pong is not enough, because the Ping may be queued behind data that
            // takes minutes to send.
            self.peer_active = true;
            self.on_peer_reading();
        }
        poll
    }

    /// Postpones the timeouts for a peer that has read more of the output.
    fn on_peer_reading(&mut self) {
        if let Some(since) = &mut self.stalled_since {
            *since = Instant::now();
        }
        if !matches!(self.state, State::Open(_))
            && self.close_extension == CloseExtension::Unavailable
        {
            self.close_extension = CloseExtension::Available;
        }
    }

    /// Sends unsolicited Pongs during an upload. Clients such as `dart:io` queue their Ping behind
    /// the upload, and disconnect unless some Pong arrives in time.
    fn pong_during_upload(&mut self, bytes: usize) {
        self.upload_bytes = self.upload_bytes.saturating_add(bytes);
        if self.upload_bytes < UPLOAD_PONG_BYTES {
            return;
        }
        let now = Instant::now();
        if now >= self.next_upload_pong_at {
            (self.upload_bytes, self.next_upload_pong_at) = (0, now + UPLOAD_PONG_INTERVAL);
            self.out.push_pong(&[]);
        }
    }

    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<ReadOutcome>> {
        let can_read = match &self.state {
            State::Open(protocol) => {
                protocol.is_ready_for_input() && self.out.has_capacity_for_replies()
            }
            State::Closing { .. } => true,
            State::Closed { .. } => false,
        };
        if !can_read {
            // The peer cannot finish sending a message while the server is not reading. Stop the
            // timeout for the incomplete message. The next read starts it again.
            self.partial_message_since = None;
            return Poll::Pending;
        }
        if !self.undecoded.is_empty() {
            ready!(self.host.poll_turn(cx));
            let mut undecoded = std::mem::take(&mut self.undecoded);
            self.decode(&mut undecoded, cx);
            return Poll::Ready(Ok(ReadOutcome::Data));
        }
        let Some(max_bytes) = self.check_throttle(|protocol| protocol.read_allowance()) else {
            return Poll::Pending;
        };
        buffer_pool::with_read_buffer(|buffer| {
            let max_bytes = max_bytes.min(buffer.len());
            let mut read_buf = ReadBuf::new(&mut buffer[..max_bytes]);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read_buf))?;
            if read_buf.filled().is_empty() {
                return Poll::Ready(Ok(ReadOutcome::Eof));
            }
            self.peer_active = true;
            if let State::Open(protocol) = &mut self.state {
                protocol.on_bytes_read(read_buf.filled().len());
                self.pong_during_upload(read_buf.filled().len());
            }
            self.decode(read_buf.filled_mut(), cx);
            Poll::Ready(Ok(ReadOutcome::Data))
        })
    }

    /// Returns the number of bytes that the application protocol's bandwidth limit allows now. If
    /// it allows none, schedules a wakeup for when it does and returns `None`.
    fn check_throttle(
        &mut self,
        allowance: impl Fn(&dyn Protocol) -> Result<usize, Instant>,
    ) -> Option<usize> {
        let State::Open(protocol) = &self.state else { return Some(usize::MAX) };
        match allowance(&**protocol) {
            Ok(max_bytes) => Some(max_bytes),
            Err(resume_at) => {
                let earliest =
                    self.throttled_until.map_or(resume_at, |current| current.min(resume_at));
                self.throttled_until = Some(earliest);
                None
            }
        }
    }

    fn decode(&mut self, input: &mut [u8], cx: &mut Context<'_>) {
        if matches!(self.state, State::Closing { protocol_error: true, .. }) {
            return;
        }
        let Self { decoder, state, out, partial_message_since, host, .. } = self;
        let mut peer_close = None;
        let mut peer_made_progress = false;
        let must_pause =
            |out: &SendBuffer| out.requested_close().is_some() || !out.has_capacity_for_replies();
        let mut handle = |event: DecodeEvent<'_>, cx: &mut Context<'_>| match (event, &mut *state) {
            (DecodeEvent::Close(code), _) => {
                peer_close = Some(code);
                Flow::Pause
            }
            (DecodeEvent::Text(text), State::Open(protocol)) => {
                *partial_message_since = None;
                metrics::TEXT_MESSAGES.increment(1);
                let flow = protocol.on_text(text, out, cx);
                if must_pause(out) { Flow::Pause } else { flow }
            }
            (DecodeEvent::Ping(payload), State::Open(_)) => {
                out.push_pong(payload);
                if out.has_capacity_for_replies() { Flow::Continue } else { Flow::Pause }
            }
            (DecodeEvent::Pong([]), _) => {
                peer_made_progress |= out.on_empty_pong();
                Flow::Continue
            }
            (DecodeEvent::Pong(payload), state) => {
                if let Ok(nonce) = payload.try_into().map(u64::from_be_bytes)
                    && out.on_pong(nonce)
                {
                    peer_made_progress = true;
                    if let State::Open(protocol) = state {
                        protocol.on_pong(nonce);
                    }
                }
                Flow::Continue
            }
            (DecodeEvent::Binary(bytes), State::Open(protocol)) => {
                *partial_message_since = None;
                metrics::BINARY_MESSAGES.increment(1);
                let flow = protocol.on_binary(bytes, out, cx);
                if must_pause(out) { Flow::Pause } else { flow }
            }
            _ => Flow::Continue,
        };
        let result = decoder.feed(input, |event| match handle(event, cx) {
            Flow::Continue if host.poll_turn(cx).is_ready() => Flow::Continue,
            _ => Flow::Pause,
        });
        // Start the timeout for an incomplete message when the first bytes of that message arrive.
        // Time spent on earlier messages does not count.
        match decoder.is_idle() {
            true => *partial_message_since = None,
            false => drop(partial_message_since.get_or_insert_with(Instant::now)),
        }
        if peer_made_progress {
            self.on_peer_reading();
        }
        match result {
            Err(error) => self.on_protocol_error(error),
            Ok(_) if peer_close.is_some() => self.on_peer_close(peer_close.flatten()),
            Ok(consumed) if consumed < input.len() => self.undecoded = input[consumed..].to_vec(),
            Ok(_) => {}
        }
    }

    /// Closes the connection after a protocol violation. Further input is read and discarded.
    fn on_protocol_error(&mut self, error: ProtocolError) {
        match self.state {
            State::Open(_) => self.close(error.close_code(), true),
            _ => self.end_protocol(State::Closed { deadline: self.close_deadline() }),
        }
    }

    fn on_peer_close(&mut self, code: Option<u16>) {
        if matches!(self.state, State::Open(_)) {
            counter!(CLOSES, "code" => "peer").increment(1);
            self.out.write_close(code.map(|code| (code, "")));
        }
        self.end_protocol(State::Closed { deadline: self.close_deadline() });
    }

    /// Sets the connection's state to `state`. If the connection was open, also calls `on_closed`
    /// on the application protocol and drops the protocol.
    fn end_protocol(&mut self, state: State) {
        self.decoder.discard_messages();
        if let State::Open(protocol) = std::mem::replace(&mut self.state, state) {
            self.cleanup = protocol.on_closed();
        }
    }

    /// Returns the time by which the current incomplete message must finish.
    fn partial_message_deadline(&self) -> Option<Instant> {
        let size_allowance = Duration::from_secs((self.decoder.buffered_bytes() / 1024) as u64);
        self.partial_message_since.map(|since| since + self.config.message_timeout + size_allowance)
    }

    /// Returns the next time at which the connection's timer must fire, for example to send a Ping
    /// or to enforce a timeout.
    fn deadline(&self) -> Instant {
        let write_deadline = self.stalled_since.map(|since| since + self.config.write_timeout);
        match &self.state {
            State::Closing { deadline, .. } | State::Closed { deadline } => *deadline,
            State::Open(protocol) => {
                let drain_at = match self.drain_state {
                    DrainState::Scheduled(drain_at) => Some(drain_at),
                    _ => None,
                };
                let partial_message_deadline = self.partial_message_deadline();
                let deadlines = [
                    protocol.deadline(),
                    write_deadline,
                    drain_at,
                    partial_message_deadline,
                    self.throttled_until,
                ];
                deadlines.into_iter().flatten().fold(self.next_ping_at, Instant::min)
            }
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<TimerOutcome> {
        let deadline = self.deadline();
        // Reset the timer only if the deadline has moved earlier, which avoids frequent timer
        // resets. If the deadline has moved later, the timer fires too early, which is harmless.
        if deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
        }
        ready!(self.timer.as_mut().poll(cx));
        let now = Instant::now();
        self.timer.as_mut().reset(deadline.max(now + MIN_TIMER_DELAY));
        if now < deadline {
            return Poll::Ready(TimerOutcome::Continue);
        }
        if !matches!(self.state, State::Open(_)) {
            let is_extended = self.extend_close(now);
            let outcome =
                if is_extended { TimerOutcome::Continue } else { TimerOutcome::Disconnect };
            return Poll::Ready(outcome);
        }
        let outcome = self.on_timeout(now);
        // Set the timer to the next deadline. No expired deadline remains, because `on_timeout` has
        // either rescheduled each one or closed the connection.
        let next = self.deadline().max(now + MIN_TIMER_DELAY);
        self.timer.as_mut().reset(next);
        Poll::Ready(outcome)
    }

    fn on_timeout(&mut self, now: Instant) -> TimerOutcome {
        self.throttled_until = self.throttled_until.filter(|until| now < *until);
        let write_deadline = self.stalled_since.map(|since| since + self.config.write_timeout);
        let deadlines = [write_deadline, self.partial_message_deadline()];
        if deadlines.into_iter().flatten().any(|deadline| now >= deadline) {
            self.out.close(CloseCode::TooSlow);
        }
        if let State::Open(protocol) = &mut self.state
            && protocol.deadline().is_some_and(|deadline| now >= deadline)
        {
            protocol.on_deadline(&mut self.out);
        }
        if now >= self.next_ping_at {
            self.missed_pings =
                if std::mem::take(&mut self.peer_active) { 0 } else { self.missed_pings + 1 };
            let max_missed = if self.out.has_unacked_backlog() {
                MAX_MISSED_PINGS_WITH_BACKLOG
            } else {
                MAX_MISSED_PINGS
            };
            if self.missed_pings >= max_missed {
                return TimerOutcome::Disconnect;
            }
            self.out.push_ping();
            self.next_ping_at = now + self.config.jittered_ping_interval();
        }
        TimerOutcome::Continue
    }
}

/// Minimum timer delay, equal to the 1 ms resolution of Tokio's timer.
const MIN_TIMER_DELAY: Duration = Duration::from_millis(1);

/// Runs the connection until it ends. Implemented by hand, because an `async` function would store
/// the connection twice.
impl<S: AsyncRead + AsyncWrite + Unpin, H: ConnectionHost + Unpin> Future
    for WebSocketConnection<S, H>
{
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        // An I/O error means that the peer disconnected without a Close frame. Ignore the error,
        // because the connection ends either way.
        this.has_ended = this.has_ended || this.poll_connection(cx).is_ready();
        if this.has_ended && matches!(this.state, State::Open(_)) {
            counter!(CLOSES, "code" => "none").increment(1);
            this.end_protocol(State::Closed { deadline: Instant::now() });
        }
        if let Some(cleanup) = &mut this.cleanup {
            ready!(cleanup.as_mut().poll(cx));
            this.cleanup = None;
        }
        if this.has_ended { Poll::Ready(()) } else { Poll::Pending }
    }
}

enum WriteOutcome {
    Idle,
    Progress,
}

enum ReadOutcome {
    Data,
    Eof,
}

enum TimerOutcome {
    Continue,
    Disconnect,
}

#[cfg(test)]
mod tests {
    //! Tests of slow connections in simulated time. Only clients that stop reading may be
    //! disconnected.

    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;
    use crate::codec::{Opcode, write_masked_frame};

    /// Size of the simulated socket buffer, and the largest step by which the TCP window opens.
    const SOCKET_BUFFER_BYTES: usize = 64 * 1024;
    /// The two frame sizes that the tests use. The first fits the largest message that is stored
    /// directly in the Raft log. The second fits the largest message that the relay accepts.
    const FRAME_SIZES: [usize; 2] = [82 * 1024, 1400 * 1024];
    /// Throughput of a 12 kbit/s connection.
    const BYTES_PER_SECOND: usize = 1500;

    /// A test protocol that sends a given number of frames of a given size.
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

    /// A test protocol that sends two maximum-size messages when its flag is set.
    struct TriggeredSender(Arc<AtomicBool>);

    impl Protocol for TriggeredSender {
        fn on_text(&mut self, _: &str, _: &mut SendBuffer, _: &mut Context<'_>) -> Flow {
            Flow::Continue
        }

        fn poll(&mut self, out: &mut SendBuffer, _: &mut Context<'_>) {
            if self.0.swap(false, Ordering::Relaxed) {
                out.push_text(&vec![b'x'; FRAME_SIZES[1]]);
                out.push_text(&vec![b'x'; FRAME_SIZES[1]]);
            }
        }
    }

    /// A test protocol that sends continuously and counts the messages that it receives.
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

    /// A test host that has no memory limit and never drains.
    struct UnlimitedHost;

    impl ConnectionHost for UnlimitedHost {
        fn try_reserve(&mut self, _: usize) -> bool {
            true
        }

        fn poll_drain(&mut self, _: &mut Context<'_>) -> Poll<Instant> {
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
        let config = Arc::new(WebSocketConfig::default());
        (WebSocketConnection::new(server, &Bytes::new(), config, protocol, UnlimitedHost), client)
    }

    /// Reads `chunk_bytes` at a time at the simulated speed and answers Pings. Returns the number
    /// of complete frames received.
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
                    DecodeEvent::Pong([]) => {}
                    other => panic!(
                        "received unexpected WebSocket event {other:?} after {received} text \
                         frames"
                    ),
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
            // Test a client that reads a little every second, and a client that reads a whole TCP
            // window at once after a long pause.
            for chunk_bytes in [BYTES_PER_SECOND, SOCKET_BUFFER_BYTES] {
                let (connection, client) = connection(frames, bytes);
                let reading = read_slowly(client, frames, chunk_bytes);
                let received = tokio::select! {
                    received = reading => received,
                    () = connection => panic!("the server should keep the connection open"),
                };
                assert_eq!(received, frames);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_reader_is_disconnected_after_write_timeout() {
        let (connection, mut client) = connection(40, FRAME_SIZES[0]);
        let start = Instant::now();
        // The client never reads. It tries to appear alive by sending messages and Pongs with
        // guessed nonces, which must not prevent the write timeout.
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
        // Send the messages in chunks that always end in the middle of a message. The server
        // therefore always has an incomplete message, but must time each message separately.
        let sending = async {
            for chunk in frames.chunks(BYTES_PER_SECOND) {
                client.write_all(chunk).await.unwrap();
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            () = connection => panic!("the server should keep the connection open"),
            () = sending => {}
        }
    }

    /// Reads are paused while the send buffer is full.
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
            read_slowly(client, 2, BYTES_PER_SECOND).await
        };
        tokio::select! {
            received = client_task => assert_eq!(received, 2),
            () = connection => panic!("the server should keep the connection open"),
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

    /// A test host that has 100 kB of memory, and records the latest request for it.
    struct SmallHost(Arc<AtomicUsize>);

    impl ConnectionHost for SmallHost {
        fn try_reserve(&mut self, bytes: usize) -> bool {
            self.0.store(bytes, Ordering::Relaxed);
            bytes <= 100_000
        }

        fn poll_drain(&mut self, _: &mut Context<'_>) -> Poll<Instant> {
            Poll::Pending
        }
    }

    #[tokio::test(start_paused = true)]
    async fn closing_connection_holds_no_memory_beyond_the_budget() {
        let mut frame = Vec::new();
        write_masked_frame(&mut frame, Opcode::Text, &vec![b'x'; FRAME_SIZES[1]], [1, 2, 3, 4]);
        for (input, output_frames) in [(&frame[..frame.len() - 1], 0), (&[][..], 1)] {
            let ((server, mut client), held) = (duplex(SOCKET_BUFFER_BYTES), Arc::default());
            let protocol = Box::new(BacklogSender(output_frames, FRAME_SIZES[1]));
            let host = SmallHost(Arc::clone(&held));
            let connection =
                WebSocketConnection::new(server, &Bytes::new(), Arc::default(), protocol, host);
            let task = tokio::spawn(connection);
            client.write_all(input).await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(task.is_finished() || held.load(Ordering::Relaxed) <= 100_000);
        }
    }

    /// Mobile clients often send acknowledgments and disconnect while more data is being sent to
    /// them.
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
}
