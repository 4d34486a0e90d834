//! The task that owns a socket: reads, decodes, writes, keeps alive, closes.
//!
//! Written as a poll function over plain state, so that an idle connection is a few hundred bytes.
//! Everything that waits has a deadline in the one timer.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use ::metrics::counter;
use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep_until},
};

use crate::{
    Config, Entropy, Host, Outbox, Protocol,
    codec::{CloseCode, Decoder, Event, Flow, ProtocolError, Role},
    metrics::{self, CLOSES},
    scratch,
};

/// Keep-alive Pings that may go unanswered.
const MISSED_MAX: u8 = 2;
/// As many where the peer has a lot to read before it comes to them. What a socket holds beside the
/// Ping, some 64 KiB, takes 44 s at 12 kbit/s; the fourth silent pause ends after 100 s at the earliest.
const MISSED_BUSY_MAX: u8 = 4;

enum State {
    Open(Box<dyn Protocol>),
    /// Our close frame is on its way; ends with the peer's, its EOF, or the deadline.
    Closing {
        until: Instant,
        broken: bool,
    },
    /// Both close frames are written or on their way: only our side must be flushed.
    Closed {
        until: Instant,
    },
}

/// Whether the connection has to go.
enum Departing {
    /// Not yet.
    No,
    /// At this moment.
    At(Instant),
    /// It was told.
    Told,
}

/// One WebSocket connection, of the server's side. As a future it is its life.
pub struct Connection<S, H> {
    stream: S,
    config: Arc<Config>,
    state: State,
    decoder: Decoder,
    /// What was read and may not be decoded yet.
    held: Vec<u8>,
    out: Outbox,
    /// Since when a message is on its way that is not whole.
    unfinished_since: Option<Instant>,
    /// Counts what came and is not whole, and what the socket has not taken.
    host: H,
    entropy: Entropy,
    /// Since when the socket takes nothing and the peer reads nothing.
    stalled_since: Option<Instant>,
    /// The peer takes nothing more. What it said before is still read.
    is_gone: bool,
    /// Until when the protocol has reads or writes wait.
    paced_until: Option<Instant>,
    next_ping: Instant,
    heard: bool,
    missed: u8,
    departing: Departing,
    timer: Pin<Box<Sleep>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin, H: Host> Connection<S, H> {
    /// A connection after its handshake; `read` came with it.
    pub fn new(
        stream: S,
        read: &Bytes,
        config: Arc<Config>,
        protocol: Box<dyn Protocol>,
        host: H,
        mut entropy: Entropy,
    ) -> Self {
        let next_ping = Instant::now() + config.ping_pause(&mut entropy);
        let out = Outbox::new(entropy.next());
        Self {
            stream,
            decoder: Decoder::new(Role::Server, config.message_bytes_max),
            config,
            state: State::Open(protocol),
            held: read.to_vec(),
            out,
            unfinished_since: None,
            host,
            entropy,
            stalled_since: None,
            is_gone: false,
            paced_until: None,
            next_ping,
            heard: true,
            missed: 0,
            departing: Departing::No,
            timer: Box::pin(sleep_until(next_ping)),
        }
    }

    fn poll_all(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        // Once a poll: asking takes two locks that all connections share, and a call meanwhile wakes this one again.
        if let Departing::No = self.departing
            && let Poll::Ready(turn) = self.host.poll_called(&mut self.entropy, cx)
        {
            self.departing = Departing::At(turn);
        }
        loop {
            self.depart_if_due();
            if let State::Open(protocol) = &mut self.state {
                protocol.poll(&mut self.out, cx);
            }
            self.begin_close();
            let mut again = false;
            match self.poll_write(cx)? {
                Poll::Ready(Wrote::Something) => again = true,
                Poll::Ready(Wrote::Nothing) if self.says_no_more() => {
                    // The peer's end comes soon after ours; whether it does, the timer watches.
                    let shut = Pin::new(&mut self.stream).poll_shutdown(cx);
                    if shut.is_ready() && matches!(self.state, State::Closed { .. }) {
                        return shut;
                    }
                }
                _ => {}
            }
            match self.poll_input(cx)? {
                Poll::Ready(Input::Some) => again = true,
                Poll::Ready(Input::End) => return Poll::Ready(Ok(())),
                Poll::Pending => {}
            }
            match self.poll_timer(cx) {
                Poll::Ready(Timer::Act) => again = true,
                Poll::Ready(Timer::End) => return Poll::Ready(Ok(())),
                Poll::Pending => {}
            }
            again |= self.count();
            if !again {
                return Poll::Pending;
            }
        }
    }

    /// Counts what is held until the next event. Answers whether the connection closes for it.
    fn count(&mut self) -> bool {
        let bytes = self.decoder.held_bytes() + self.held.len() + self.out.pending().len();
        let is_refused = !self.host.hold(bytes) && matches!(self.state, State::Open(_));
        if is_refused {
            self.out.close(CloseCode::TryAgainLater);
        }
        is_refused
    }

    fn depart_if_due(&mut self) {
        if let Departing::At(turn) = self.departing
            && turn <= Instant::now()
        {
            self.departing = Departing::Told;
            if let State::Open(protocol) = &mut self.state {
                protocol.leave(&mut self.out);
            }
        }
    }

    fn says_no_more(&self) -> bool {
        matches!(self.state, State::Closed { .. } | State::Closing { broken: true, .. })
    }

    /// Writes the close frame once somebody wants to close.
    fn begin_close(&mut self) {
        let Some(code) = self.out.closing() else { return };
        if !matches!(self.state, State::Open(_)) {
            return;
        }
        self.close(code, false);
    }

    fn close(&mut self, code: CloseCode, broken: bool) {
        counter!(CLOSES, "code" => code.label()).increment(1);
        self.out.write_close(Some((code.code(), code.reason())));
        self.end(State::Closing { until: self.close_deadline(), broken });
        self.held = Vec::new();
    }

    fn close_deadline(&self) -> Instant {
        Instant::now() + self.config.close_timeout
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> std::io::Result<Poll<Wrote>> {
        if self.is_gone {
            self.out.discard();
        }
        if self.out.is_empty() {
            return Ok(Poll::Ready(Wrote::Nothing));
        }
        match self.poll_flush(cx) {
            Err(_) if matches!(self.state, State::Open(_)) => {
                // Phones acknowledge and are gone, with more on its way to them.
                self.is_gone = true;
                self.stalled_since = Some(Instant::now());
                Ok(Poll::Ready(Wrote::Something))
            }
            wrote => wrote,
        }
    }

    /// Writes all that waits.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> std::io::Result<Poll<Wrote>> {
        loop {
            let Some(most) = self.paced(|protocol| protocol.may_write()) else {
                // It cannot answer the Ping that waits behind this.
                self.heard = true;
                return Ok(Poll::Pending);
            };
            let pending = self.out.pending();
            let part = &pending[..pending.len().min(most)];
            match Pin::new(&mut self.stream).poll_write(cx, part) {
                Poll::Ready(Ok(0)) => return Err(std::io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(bytes)) => {
                    if let State::Open(protocol) = &mut self.state {
                        protocol.has_written(bytes);
                    }
                    // A full socket takes more only as its peer reads: that is as good as a word. In front
                    // of the next Ping there may be minutes to read.
                    self.heard |= self.stalled_since.take().is_some();
                    if self.out.advance(bytes) {
                        break;
                    }
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => {
                    self.stalled_since.get_or_insert_with(Instant::now);
                    self.out.stalled();
                    return Ok(Poll::Pending);
                }
            }
        }
        // TLS holds records back until flushed; whether that waits, the next write will tell.
        if let Poll::Ready(Err(error)) = Pin::new(&mut self.stream).poll_flush(cx) {
            return Err(error);
        }
        if let State::Open(protocol) = &mut self.state {
            protocol.flushed();
        }
        Ok(Poll::Ready(Wrote::Something))
    }

    fn poll_input(&mut self, cx: &mut Context<'_>) -> std::io::Result<Poll<Input>> {
        let takes = match &self.state {
            State::Open(protocol) => protocol.takes_input() && self.out.has_room(),
            State::Closing { .. } => true,
            State::Closed { .. } => false,
        };
        if !takes {
            // What is not taken cannot come: its time begins anew with what is read next.
            self.unfinished_since = None;
            return Ok(Poll::Pending);
        }
        if !self.held.is_empty() {
            let mut held = std::mem::take(&mut self.held);
            self.decode(&mut held, cx);
            return Ok(Poll::Ready(Input::Some));
        }
        let Some(most) = self.paced(|protocol| protocol.may_read()) else {
            return Ok(Poll::Pending);
        };
        scratch::with_read_buffer(|buffer| {
            let most = most.min(buffer.len());
            let mut read = ReadBuf::new(&mut buffer[..most]);
            match Pin::new(&mut self.stream).poll_read(cx, &mut read) {
                Poll::Pending => Ok(Poll::Pending),
                Poll::Ready(Err(error)) => Err(error),
                Poll::Ready(Ok(())) if read.filled().is_empty() => Ok(Poll::Ready(Input::End)),
                Poll::Ready(Ok(())) => {
                    self.heard = true;
                    if let State::Open(protocol) = &mut self.state {
                        protocol.has_read(read.filled().len());
                    }
                    self.decode(read.filled_mut(), cx);
                    Ok(Poll::Ready(Input::Some))
                }
            }
        })
    }

    /// How much the protocol allows; `None` where it has to wait, for which the timer is set.
    fn paced(&mut self, ask: impl Fn(&dyn Protocol) -> Result<usize, Instant>) -> Option<usize> {
        let State::Open(protocol) = &self.state else { return Some(usize::MAX) };
        match ask(&**protocol) {
            Ok(most) => Some(most),
            Err(until) => {
                let earlier = self.paced_until.map_or(until, |known| known.min(until));
                self.paced_until = Some(earlier);
                None
            }
        }
    }

    fn decode(&mut self, input: &mut [u8], cx: &mut Context<'_>) {
        if matches!(self.state, State::Closing { broken: true, .. }) {
            return;
        }
        let Self { decoder, state, out, unfinished_since, .. } = self;
        let mut peer_close = None;
        let mut is_read_on = false;
        let result = decoder.feed(input, |event| match (event, &mut *state) {
            (Event::Close(code), _) => {
                peer_close = Some(code);
                Flow::Pause
            }
            (Event::Text(text), State::Open(protocol)) => {
                *unfinished_since = None;
                metrics::text_received();
                let flow = protocol.text(text, out, cx);
                if out.closing().is_some() || !out.has_room() { Flow::Pause } else { flow }
            }
            (Event::Ping(payload), State::Open(_)) => {
                out.pong(payload);
                if out.has_room() { Flow::Continue } else { Flow::Pause }
            }
            (Event::Pong(payload), State::Open(protocol)) => {
                if let Ok(nonce) = payload.try_into().map(u64::from_be_bytes)
                    && out.is_read_on(nonce)
                {
                    is_read_on = true;
                    protocol.pong(nonce);
                }
                Flow::Continue
            }
            (Event::Binary(bytes), State::Open(protocol)) => {
                *unfinished_since = None;
                metrics::binary_received();
                let flow = protocol.binary(bytes, out, cx);
                if out.closing().is_some() || !out.has_room() { Flow::Pause } else { flow }
            }
            _ => Flow::Continue,
        });
        // Of the message that is on its way now, not of one before it that came whole.
        match decoder.is_idle() {
            true => *unfinished_since = None,
            false => drop(unfinished_since.get_or_insert_with(Instant::now)),
        }
        if let Some(since) = self.stalled_since.as_mut().filter(|_| is_read_on) {
            *since = Instant::now();
        }
        match result {
            Err(error) => self.broken(error),
            Ok(_) if peer_close.is_some() => self.answer_close(peer_close.flatten()),
            Ok(used) if used < input.len() => self.held = input[used..].to_vec(),
            Ok(_) => {}
        }
    }

    /// The peer broke the protocol: say so and read on only to throw away.
    fn broken(&mut self, error: ProtocolError) {
        match self.state {
            State::Open(_) => self.close(error.close_code(), true),
            _ => self.end(State::Closed { until: self.close_deadline() }),
        }
    }

    fn answer_close(&mut self, code: Option<u16>) {
        if matches!(self.state, State::Open(_)) {
            counter!(CLOSES, "code" => "peer").increment(1);
            self.out.write_close(code.map(|code| (code, "")));
        }
        self.end(State::Closed { until: self.close_deadline() });
    }

    /// The protocol hears and says no more.
    fn end(&mut self, state: State) {
        if let State::Open(protocol) = std::mem::replace(&mut self.state, state) {
            protocol.ended();
        }
    }

    /// When a message must be whole that is on its way.
    fn unfinished_until(&self) -> Option<Instant> {
        let came = std::time::Duration::from_secs((self.decoder.held_bytes() / 1024) as u64);
        self.unfinished_since.map(|since| since + self.config.message_timeout + came)
    }

    /// The earliest deadline of all.
    fn deadline(&self) -> Instant {
        let stalled = self.stalled_since.map(|since| since + self.config.write_timeout);
        match &self.state {
            State::Closing { until, .. } | State::Closed { until } => *until,
            State::Open(protocol) => {
                let turn = match self.departing {
                    Departing::At(turn) => Some(turn),
                    _ => None,
                };
                let unfinished = self.unfinished_until();
                let others = [protocol.deadline(), stalled, turn, unfinished, self.paced_until];
                others.into_iter().flatten().fold(self.next_ping, Instant::min)
            }
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<Timer> {
        let deadline = self.deadline();
        // A timer set too early is only found out when it fires: deadlines mostly move back.
        if deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
        }
        ready!(self.timer.as_mut().poll(cx));
        let now = Instant::now();
        self.timer.as_mut().reset(deadline.max(now + MIN_PAUSE));
        if now < deadline {
            return Poll::Ready(Timer::Act);
        }
        if !matches!(self.state, State::Open(_)) {
            return Poll::Ready(Timer::End);
        }
        let timer = self.expire(now);
        // What expired has a new deadline now, or the connection closes.
        let next = self.deadline().max(now + MIN_PAUSE);
        self.timer.as_mut().reset(next);
        Poll::Ready(timer)
    }

    fn expire(&mut self, now: Instant) -> Timer {
        self.paced_until = self.paced_until.filter(|until| now < *until);
        if let Some(since) = self.stalled_since
            && now >= since + self.config.write_timeout
        {
            self.out.close(CloseCode::TooSlow);
        }
        if self.unfinished_until().is_some_and(|until| now >= until) {
            self.out.close(CloseCode::TooSlow);
        }
        if let State::Open(protocol) = &mut self.state
            && protocol.deadline().is_some_and(|deadline| now >= deadline)
        {
            protocol.expired(&mut self.out);
        }
        if now >= self.next_ping {
            self.missed = if std::mem::take(&mut self.heard) { 0 } else { self.missed + 1 };
            let missed_max = if self.out.keeps_busy() { MISSED_BUSY_MAX } else { MISSED_MAX };
            if self.missed >= missed_max {
                return Timer::End;
            }
            self.out.ping();
            self.next_ping = now + self.config.ping_pause(&mut self.entropy);
        }
        Timer::Act
    }
}

/// tokio's timer has a resolution of a millisecond; nothing here needs a finer one.
const MIN_PAUSE: std::time::Duration = std::time::Duration::from_millis(1);

/// Runs the connection to its end. Not an `async` function, whose future would hold it twice.
impl<S: AsyncRead + AsyncWrite + Unpin, H: Host + Unpin> Future for Connection<S, H> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        // An error is the peer's going away without a word: there is nobody to tell.
        let _ = ready!(this.poll_all(cx));
        if matches!(this.state, State::Open(_)) {
            counter!(CLOSES, "code" => "none").increment(1);
            this.end(State::Closed { until: Instant::now() });
        }
        Poll::Ready(())
    }
}

enum Wrote {
    Nothing,
    Something,
}

enum Input {
    Some,
    End,
}

enum Timer {
    Act,
    End,
}

#[cfg(test)]
#[path = "connection_test.rs"]
mod tests;
