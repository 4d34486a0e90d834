//! The task that owns a gateway's socket. An idle one holds no buffers: it reads into the thread's.

use std::{
    future::{Future, poll_fn},
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf as _, BytesMut};
use futures_util::{FutureExt as _, future::BoxFuture};
use heliograph_mesh_wire::NodeNumber;
use heliograph_server::{Claim, Io, Visitor};
use heliograph_websocket::with_read_buffer;
use rmqtt_codec::error::DecodeError;
use tokio::{
    io::{AsyncRead as _, AsyncWrite as _, ReadBuf},
    time::{Instant, sleep_until, timeout},
};

use super::{
    Downlink, Gates, Link, Login, Peer,
    codec::{Codec, Connect, Reason, UNKNOWN_PROTOCOL, Welcome},
    seats::Seat,
    session::{End, Session, UPLINKS_MAX, Work, keep_alive},
};

/// What is read at once: a few packets of a node.
const READ_BYTES: usize = 4096;
/// Steps that a connection takes before it yields its thread. A step handles up to 2,048 packets,
/// and an ordinary packet takes about three steps.
const STEPS_PER_POLL: usize = 4;
/// From the first byte to our answer: nodes wait 15 seconds for it.
const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a gateway may take nothing of what is written to it.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long our last words may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Speaks MQTT on a connection until it ends.
pub(crate) fn serve(
    stream: Box<dyn Io>,
    visitor: &Visitor,
    gates: Arc<Gates>,
) -> impl Future<Output = ()> + use<> {
    talk(
        stream,
        Box::new(Peer { address: Some(visitor.address()), source: visitor.source() }),
        gates,
        visitor.budget().claim(),
        Box::pin(visitor.called()),
    )
}

/// Serves a gateway until it leaves, or `called` is over. No `async fn`: that keeps room for its arguments twice.
pub(super) fn talk(
    stream: Box<dyn Io>,
    peer: Box<Peer>,
    gates: Arc<Gates>,
    mut claim: Claim,
    mut called: BoxFuture<'static, ()>,
) -> impl Future<Output = ()> {
    let mut socket = Socket {
        stream,
        out: BytesMut::new(),
        is_flushed: true,
        stuck_since: None,
        is_gone: false,
    };
    async move {
        // In a box: what it needs is needed once.
        let signed_in =
            Box::pin(timeout(SIGN_IN_TIMEOUT, sign_in(&mut socket, peer, &gates))).await;
        if let Ok(Ok(Some(mut gateway))) = signed_in
            && let Ok(End::With(reason)) =
                attend(&mut socket, &mut gateway, &mut claim, &mut called).await
        {
            gateway.session.goodbye(reason, &mut socket.out);
        }
        // Whoever is gone takes no last words.
        let _ = timeout(CLOSE_TIMEOUT, socket.close()).await;
    }
}

/// A gateway that was let in.
struct Gateway {
    session: Session,
    link: Arc<dyn Link>,
    seat: Seat,
}

/// Reads who it is, and lets it in or says why not.
async fn sign_in(
    socket: &mut Socket,
    peer: Box<Peer>,
    gates: &Arc<Gates>,
) -> io::Result<Option<Box<Gateway>>> {
    let mut input = BytesMut::new();
    let mut codec = loop {
        match Codec::find(&mut input) {
            Ok(Some(codec)) => break codec,
            Ok(None) => socket.read_more(&mut input).await?,
            Err(DecodeError::InvalidProtocol) => {
                socket.out.extend_from_slice(&UNKNOWN_PROTOCOL);
                return Ok(None);
            }
            // No MQTT at all.
            Err(_) => return Ok(None),
        }
    };
    let connect = loop {
        match codec.connect(&mut input) {
            Ok(Some(connect)) => break connect,
            Ok(None) => socket.read_more(&mut input).await?,
            Err(reason) => {
                codec.refuse_packet(reason, &mut socket.out);
                return Ok(None);
            }
        }
    };
    let Connect { client_id, user, password, .. } = &connect;
    let [client_id, user] = [client_id.clone(), user.clone()];
    let login = Login { client_id, user, password: password.clone(), peer: *peer };
    let Some(node) = login.node() else {
        codec.refuse_id(&mut socket.out);
        return Ok(None);
    };
    match gates.keeper.admit(login).await {
        Ok(link) => {
            let seat = gates.sit(node);
            welcome(&mut codec, &connect, node, &mut socket.out);
            let session = Session::new(codec, &connect, node, input, Instant::now());
            Ok(Some(Box::new(Gateway { session, link, seat })))
        }
        Err(refused) => {
            codec.refuse(refused, &mut socket.out);
            Ok(None)
        }
    }
}

fn welcome(codec: &mut Codec, connect: &Connect, node: NodeNumber, out: &mut BytesMut) {
    let (_, keep_alive) = keep_alive(connect.keep_alive);
    let client_id = connect.client_id.is_empty().then(|| node.to_string());
    let window = u16::try_from(UPLINKS_MAX).expect("it is small");
    codec.welcome(Welcome { keep_alive, client_id, window }, out);
}

/// Moves packets between the socket, the session and the link, until one of them ends. Polled by hand: `select!` would
/// keep 300 bytes more for each gateway.
fn attend<'a>(
    socket: &'a mut Socket,
    Gateway { session, link, seat }: &'a mut Gateway,
    claim: &'a mut Claim,
    called: &'a mut BoxFuture<'static, ()>,
) -> impl Future<Output = io::Result<End>> + 'a {
    let link: &'a dyn Link = &**link;
    let mut timer = Box::pin(sleep_until(session.deadline()));
    let mut work: Option<BoxFuture<'a, ()>> = None;
    let mut next: Option<BoxFuture<'a, Downlink>> = None;
    poll_fn(move |cx| {
        for _ in 0..STEPS_PER_POLL {
            let now = Instant::now();
            match session.work(&mut socket.out, now) {
                Ok(Some(Work::Hear(published))) => work = Some(link.heard(published)),
                Ok(Some(Work::Taken(id))) => work = Some(link.taken(id)),
                Ok(None) => {}
                Err(end) => return Poll::Ready(Ok(end)),
            }
            // Before it is given anything.
            if let Some(asked) = session.asks() {
                link.asks(asked);
            }
            if claim.hold(session.held_bytes() + socket.out.len()).is_err() {
                return Poll::Ready(Ok(End::With(Reason::ServerBusy)));
            }
            // Whoever has to go hears nothing new first.
            if called.poll_unpin(cx).is_ready() {
                return Poll::Ready(Ok(End::With(Reason::UseAnotherServer)));
            }
            if seat.lost().poll_unpin(cx).is_ready() {
                return Poll::Ready(Ok(End::With(Reason::SessionTakenOver)));
            }
            if work.take_if(|work| work.poll_unpin(cx).is_ready()).is_some() {
                session.worked(&mut socket.out);
            } else if let Poll::Ready(moved) = socket.poll(session, cx) {
                // Before what is new: what it says may make room.
                if moved == Moved::End {
                    session.is_over();
                }
            } else if socket.out.is_empty()
                && session.has_room()
                && let Poll::Ready(downlink) =
                    next.get_or_insert_with(|| link.next()).poll_unpin(cx)
            {
                next = None;
                session.send(downlink, &mut socket.out, now);
            } else {
                let stuck = socket.deadline();
                timer.as_mut().reset(stuck.into_iter().fold(session.deadline(), Instant::min));
                if now < timer.deadline() {
                    ready!(timer.poll_unpin(cx));
                } else if stuck.is_some_and(|deadline| now >= deadline) {
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                } else if let Err(end) = session.expire(&mut socket.out, now) {
                    return Poll::Ready(Ok(end));
                }
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

#[derive(PartialEq, Eq)]
enum Moved {
    Some,
    End,
}

struct Socket {
    stream: Box<dyn Io>,
    /// What is to be written.
    out: BytesMut,
    /// TLS holds records back until flushed.
    is_flushed: bool,
    /// Since when it takes nothing.
    stuck_since: Option<Instant>,
    /// The other side takes nothing more. What it said before is still read.
    is_gone: bool,
}

impl Socket {
    fn deadline(&self) -> Option<Instant> {
        self.stuck_since.map(|since| since + WRITE_TIMEOUT)
    }

    /// Writes what there is and reads what the session takes. Ready once something moved.
    fn poll(&mut self, session: &mut Session, cx: &mut Context<'_>) -> Poll<Moved> {
        let has_written = match self.is_gone {
            true => false,
            false => self.poll_write(cx).map(|wrote| self.is_gone = wrote.is_err()).is_ready(),
        };
        if self.is_gone {
            self.out.clear();
        }
        if session.takes_input(&self.out) {
            match self.poll_read(cx, |bytes| session.feed(bytes)) {
                // How it ended is nothing to what came before.
                Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(Moved::End),
                Poll::Ready(Ok(_)) => return Poll::Ready(Moved::Some),
                Poll::Pending => {}
            }
        }
        if has_written { Poll::Ready(Moved::Some) } else { Poll::Pending }
    }

    /// Ready once something was written, never while there is nothing.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut has_written = false;
        while !self.out.is_empty() {
            match Pin::new(&mut self.stream).poll_write(cx, &self.out)? {
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(bytes) => {
                    self.out.advance(bytes);
                    (self.is_flushed, self.stuck_since, has_written) = (false, None, true);
                }
                Poll::Pending => {
                    self.stuck_since.get_or_insert_with(Instant::now);
                    break;
                }
            }
        }
        if !self.is_flushed && self.out.is_empty() {
            self.out = BytesMut::new();
            self.is_flushed = Pin::new(&mut self.stream).poll_flush(cx)?.is_ready();
        }
        if has_written { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// How many bytes `take` got; none at the end.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        take: impl FnOnce(&[u8]),
    ) -> Poll<io::Result<usize>> {
        with_read_buffer(|buffer| {
            let mut read = ReadBuf::new(&mut buffer[..READ_BYTES]);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
            take(read.filled());
            Poll::Ready(Ok(read.filled().len()))
        })
    }

    async fn read_more(&mut self, input: &mut BytesMut) -> io::Result<()> {
        let take =
            |cx: &mut Context<'_>| self.poll_read(cx, |bytes| input.extend_from_slice(bytes));
        match poll_fn(take).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Writes the last words, and reads on until the other side is gone, too: else they could be lost.
    async fn close(&mut self) -> io::Result<()> {
        while !self.out.is_empty() {
            poll_fn(|cx| self.poll_write(cx)).await?;
        }
        poll_fn(|cx| Pin::new(&mut self.stream).poll_shutdown(cx)).await?;
        while poll_fn(|cx| self.poll_read(cx, |_| ())).await? > 0 {}
        Ok(())
    }
}
