//! An authenticated connection: frames in, pushes out, acknowledgements between.

mod downlink;
mod key;
mod pace;
mod uplink;

use std::{
    collections::HashMap,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use heliograph_contracts::{
    Accepted, AckItem, Acknowledgement, CloseReason, LiveFrame, LiveOutcome, Principal, RelayError,
    Session, Window,
    model::{DeviceId, MessageId, Priority},
};
use heliograph_server::{Budget, Claim, Problem, Spent, metrics::Held};
use heliograph_websocket::{
    Outbox,
    codec::{CloseCode, Flow},
};
use tokio::time::Instant;

use self::{
    downlink::{Unacknowledged, write},
    key::Confirming,
};
use super::{
    attached::{Attachment, Village},
    frames::{self, About, Entry},
    mailbox::{Mailbox, Next},
    packed::say,
};
use crate::{
    address::Address,
    codes,
    fields::Object,
    gateway::Gateway,
    metrics::DEVICES,
    wire::{MessageRequest, parse_acknowledgement},
};

/// How long a live frame may take: later it is worth nothing.
const LIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest live frame: half of what waits for a recipient at most.
const LIVE_BYTES_MAX: usize = 128 * 1024;
/// How long a connection that has to go may take to bring to an end what is under way: answers
/// to its messages take milliseconds, Pongs a round trip.
const QUIET_PATIENCE: Duration = Duration::from_secs(1);
/// How long answers may take after that, while nothing more is taken in.
const LANDED_PATIENCE: Duration = Duration::from_secs(2);
/// How often a sender is told that nobody listens, for each recipient.
const UNAVAILABLE_PAUSE: Duration = Duration::from_secs(1);
/// Those remembered for that.
const UNAVAILABLE_MAX: usize = 256;
/// Delivered and not acknowledged messages of one connection; then it must answer Pings first.
const UNACKNOWLEDGED_MAX: usize = 4_096;
/// How something under way ended.
enum Outcome {
    /// Of which attached device, if any.
    Sent(MessageId, Option<DeviceId>, Result<Accepted, RelayError>),
    /// From which attached device, if any, and to whom.
    Live(Option<DeviceId>, DeviceId, Result<LiveOutcome, RelayError>),
    /// A device wants to be attached: as which one, and what it got earlier.
    Attach(Result<Principal, RelayError>, Option<DeviceId>, Vec<(Priority, u64)>),
}

/// Something under way, and the bytes that it holds.
type Flight = BoxFuture<'static, (Outcome, usize)>;

/// How far a connection is that has to go.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leaving {
    No,
    /// Nothing more is delivered; what is under way comes to its end, until then.
    UntilQuiet(Instant),
    /// Nothing more is taken in, either.
    UntilLanded(Instant),
    /// All is said.
    Over,
}

/// An authenticated connection.
pub(super) struct Open {
    gateway: Arc<Gateway>,
    principal: Principal,
    session: Arc<dyn Session>,
    mailbox: Arc<Mailbox>,
    acknowledgement: Acknowledgement,
    authenticated_at: Instant,
    unacknowledged: Unacknowledged,
    /// In the outbox, not yet taken by the socket.
    unwritten: Vec<(Priority, u64)>,
    /// `None` while nothing is under way.
    flights: Option<Box<FuturesUnordered<Flight>>>,
    /// For what they hold.
    claim: Claim,
    told_unavailable: HashMap<(Option<DeviceId>, DeviceId), Instant>,
    /// Where the client has ever attached a device.
    village: Option<Box<Village>>,
    confirming: Option<Box<Confirming>>,
    /// What came and went lately, each way.
    link: [Spent; 2],
    leaving: Leaving,
    is_packed: bool,
    _held: Held,
}

impl Open {
    /// Subscribes the connection to its mailbox. `received` is what the device got earlier.
    pub(super) fn new(
        gateway: Arc<Gateway>,
        budget: &Budget,
        (principal, entry): (Principal, Entry),
        acknowledgement: Acknowledgement,
        received: &[(Priority, u64)],
        is_packed: bool,
    ) -> Self {
        let mailbox = Arc::new(Mailbox::new(budget.claim()));
        let claim = budget.claim();
        let socket = &gateway.config.socket;
        let window = Window { messages: socket.window_messages, bytes: socket.window_bytes };
        let sink = Arc::clone(&mailbox) as Arc<_>;
        let session = gateway.relay.connect(&principal, received, window, sink);
        let had: Vec<AckItem> = match acknowledgement {
            // The application itself lists these messages, so it has seen them.
            Acknowledgement::Pong => {
                received.iter().map(|(priority, seq)| AckItem::Seq(*priority, *seq)).collect()
            }
            Acknowledgement::Explicit => Vec::new(),
        };
        let confirming = match entry {
            Entry::Key => {
                session.acknowledge(&had);
                None
            }
            Entry::Ticket => Some(Confirming::ticket(&gateway, &principal, had)),
        };
        Self {
            gateway,
            principal,
            session,
            mailbox,
            acknowledgement,
            authenticated_at: Instant::now(),
            unacknowledged: Unacknowledged::default(),
            unwritten: Vec::new(),
            flights: None,
            claim,
            told_unavailable: HashMap::new(),
            village: None,
            confirming,
            link: [Spent::default(); 2],
            leaving: Leaving::No,
            is_packed,
            _held: Held::new(DEVICES),
        }
    }

    /// Whether one more may be under way.
    pub(super) fn takes_input(&self) -> bool {
        let flights = self.flights.as_ref().map_or(0, |flights| flights.len());
        // While clients hold much, each has one thing under way: others wait in its socket.
        let is_short = self.claim.budget().is_short();
        let flights_max = if is_short { 1 } else { self.gateway.config.socket.in_flight_max };
        let has_deferred = self.village.as_ref().is_some_and(|village| village.has_deferred());
        let may_act = self.confirming.is_none()
            && !has_deferred
            && matches!(self.leaving, Leaving::No | Leaving::UntilQuiet(_));
        may_act && flights < flights_max
    }

    /// The node goes away: nothing more is delivered, and once all is said the connection closes.
    pub(super) fn leave(&mut self) {
        if self.leaving == Leaving::No {
            self.leaving = Leaving::UntilQuiet(Instant::now() + QUIET_PATIENCE);
        }
    }

    /// When [`Open::expired`] wants to be called.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.leaving {
            Leaving::No | Leaving::Over => None,
            Leaving::UntilQuiet(until) | Leaving::UntilLanded(until) => Some(until),
        }
    }

    /// Whoever cannot stop talking is not listened to any more; whoever gets no answers goes
    /// without them.
    pub(super) fn expired(&mut self, out: &mut Outbox) {
        match self.leaving {
            Leaving::UntilQuiet(_) => {
                self.leaving = Leaving::UntilLanded(Instant::now() + LANDED_PATIENCE);
            }
            Leaving::UntilLanded(_) => self.say_goodbye(out),
            Leaving::No | Leaving::Over => {}
        }
    }

    fn say_goodbye(&mut self, out: &mut Outbox) {
        self.leaving = Leaving::Over;
        if let Some(hint) = self.gateway.relay.farewell(&self.principal) {
            say(out, self.is_packed, &frames::resume(&hint));
        }
        out.close(CloseCode::Restart);
    }

    /// Whether nothing is under way in either direction.
    fn is_quiet(&self) -> bool {
        let waits_for_pongs =
            matches!(self.leaving, Leaving::UntilQuiet(_)) && !self.unacknowledged.items.is_empty();
        self.flights.is_none() && self.confirming.is_none() && !waits_for_pongs
    }

    /// One frame of the client. What may be about devices that are being attached waits until they are.
    pub(super) fn frame(
        &mut self,
        text: &str,
        object: &Object<'_>,
        out: &mut Outbox,
        cx: &mut Context<'_>,
    ) -> Flow {
        let kind = object.text("type").ok().flatten();
        if let Some(village) = &mut self.village
            && village.attaching > 0
            && kind.as_deref() != Some("attach")
        {
            if village.defer(text).is_err() {
                let about = About::default();
                say(out, self.is_packed, &frames::error(&codes::OVERLOADED.into(), about));
            }
            return Flow::Pause;
        }
        let result = match kind.as_deref() {
            Some("message") => self.message(object, out, cx),
            Some("audio_stream" | "video_signal") => self.live(object, out, cx),
            Some("ack") => self.ack(object),
            Some("attach") => self.attach(object, out, cx),
            Some("detach") => self.allow(None).and_then(|()| self.detach(object, out)),
            Some("auth") => Err(codes::ALREADY_AUTHENTICATED.into()),
            Some("subscribe_presence") => Err(codes::NOT_SUPPORTED.into()),
            _ => self.allow(None).and(Err(codes::UNKNOWN_TYPE.into())),
        };
        if let Err(problem) = result {
            let text = |name| object.text(name).ok().flatten();
            let named = match kind.as_deref() {
                Some("attach" | "detach") => text("device_id"),
                _ if self.village.is_some() => text("sender_id"),
                _ => None,
            };
            let id = text("message_id");
            let about = About { message_id: id.as_deref(), device: named.as_deref() };
            say(out, self.is_packed, &frames::error(&problem, about));
        }
        if self.takes_input() { Flow::Continue } else { Flow::Pause }
    }

    /// Takes one request from the allowance of whoever speaks.
    fn allow(&self, speaker: Option<&Attachment>) -> Result<(), Problem> {
        let device = speaker.map_or(&self.principal.device, |speaker| speaker.guest.device());
        self.gateway.take(device).check()
    }

    fn message(
        &mut self,
        object: &Object<'_>,
        out: &mut Outbox,
        cx: &mut Context<'_>,
    ) -> Result<(), Problem> {
        let speaker = self.speaker(object)?;
        self.allow(speaker.as_ref())?;
        let request = MessageRequest::parse(object, &self.gateway.relay.terms())?;
        let id = request.message_id.clone().unwrap_or_else(MessageId::random);
        let principal =
            speaker.as_ref().map_or(&self.principal, |speaker| &speaker.guest.principal);
        let outgoing = self.gateway.outgoing(principal, id.clone(), request);
        let (sender, session) = match speaker {
            Some(Attachment { guest, session }) => (Some(guest.device().clone()), session),
            None => (None, Arc::clone(&self.session)),
        };
        let paced = self.pace(sender.as_ref())?;
        let deadline = self.gateway.deadline();
        let bytes = self.hold(outgoing.content.len())?;
        let flight: Flight = match paced {
            Some(paced) => {
                let sent = paced.send(session, outgoing);
                Box::pin(async move { (Outcome::Sent(id, sender, sent.await), bytes) })
            }
            None => Box::pin(async move {
                (Outcome::Sent(id, sender, session.send(outgoing, deadline).await), bytes)
            }),
        };
        self.start(flight, out, cx);
        Ok(())
    }

    fn live(
        &mut self,
        object: &Object<'_>,
        out: &mut Outbox,
        cx: &mut Context<'_>,
    ) -> Result<(), Problem> {
        let speaker = self.speaker(object)?;
        self.allow(speaker.as_ref())?;
        let recipient = object.device("recipient_id").map_err(|error| vec![error])?;
        let speaker = speaker.map(|speaker| speaker.guest.device().clone());
        if !self.gateway.relay.terms().live_frames {
            // A call has some fifty frames a second: one answer a second says it.
            return match self.is_to_be_told((speaker, recipient)) {
                true => Err(codes::SWITCHED_OFF.into()),
                false => Ok(()),
            };
        }
        let sender = speaker.as_ref().unwrap_or(&self.principal.device);
        let frame = LiveFrame {
            sender: sender.clone(),
            recipient: recipient.clone(),
            payload: frames::live(object, sender).into(),
        };
        if frame.payload.len() > LIVE_BYTES_MAX {
            return Err(codes::CONTENT_TOO_LARGE.into());
        }
        let relay = Arc::clone(&self.gateway.relay);
        let deadline = Instant::now() + LIVE_TIMEOUT;
        let bytes = self.hold(frame.payload.len())?;
        let flight = Box::pin(async move {
            (Outcome::Live(speaker, recipient, relay.live(frame, deadline).await), bytes)
        });
        self.start(flight, out, cx);
        Ok(())
    }

    fn ack(&mut self, object: &Object<'_>) -> Result<(), Problem> {
        let items = parse_acknowledgement(object)?;
        if let Some(speaker) = self.speaker(object)?
            && let Some(village) = &mut self.village
        {
            village.acknowledge(&speaker.guest, &items);
            return Ok(());
        }
        self.acknowledgement = Acknowledgement::Explicit;
        self.unacknowledged = Unacknowledged::default();
        self.session.acknowledge(&items);
        Ok(())
    }

    fn hold(&mut self, bytes: usize) -> Result<usize, Problem> {
        self.claim.grow(bytes).map_err(|_exhausted| codes::OVERLOADED)?;
        Ok(bytes)
    }

    /// Starts something. It is polled at once: the cluster keeps the order in which messages were.
    fn start(&mut self, mut flight: Flight, out: &mut Outbox, cx: &mut Context<'_>) {
        match flight.as_mut().poll(cx) {
            Poll::Ready(outcome) => self.land(outcome, out),
            Poll::Pending => self.flights.get_or_insert_default().push(flight),
        }
    }

    fn land(&mut self, (outcome, bytes): (Outcome, usize), out: &mut Outbox) {
        self.claim.shrink(bytes);
        match outcome {
            Outcome::Sent(id, sender, Ok(accepted)) => {
                let (at, duplicate) = (accepted.accepted_ms, accepted.duplicate);
                let frame = frames::accepted(id.as_str(), at, duplicate, sender.as_ref());
                say(out, self.is_packed, &frame);
            }
            Outcome::Sent(id, sender, Err(error)) => {
                let device = sender.as_ref().map(DeviceId::as_str);
                let about = About { message_id: Some(id.as_str()), device };
                say(out, self.is_packed, &frames::error(&error.into(), about));
            }
            Outcome::Attach(answer, named, received) => {
                self.village().attaching -= 1;
                let device = answer.as_ref().ok().map(|principal| principal.device.clone());
                let attached = answer.map_err(Problem::from).and_then(|principal| {
                    self.attach_now(principal, named.as_ref(), &received, out)
                });
                if let Err(problem) = attached {
                    let device = named.as_ref().or(device.as_ref()).map(DeviceId::as_str);
                    let about = About { message_id: None, device };
                    say(out, self.is_packed, &frames::error(&problem, about));
                }
            }
            Outcome::Live(_, _, Ok(LiveOutcome::Forwarded | LiveOutcome::Untold)) => {}
            Outcome::Live(sender, recipient, Ok(LiveOutcome::Unavailable) | Err(_)) => {
                self.tell_unavailable((sender, recipient), out);
            }
        }
    }

    fn tell_unavailable(&mut self, call: (Option<DeviceId>, DeviceId), out: &mut Outbox) {
        if self.is_to_be_told(call.clone()) {
            say(out, self.is_packed, &frames::unavailable(&call.1, call.0.as_ref()));
        }
    }

    /// Whether it is time to say again that frames of a call come to nobody.
    fn is_to_be_told(&mut self, call: (Option<DeviceId>, DeviceId)) -> bool {
        let now = Instant::now();
        let told = &mut self.told_unavailable;
        told.retain(|_, at| now.duration_since(*at) < UNAVAILABLE_PAUSE);
        if told.contains_key(&call) || told.len() >= UNAVAILABLE_MAX {
            return false;
        }
        told.insert(call, now);
        true
    }

    /// Adds what waits to the outbox.
    pub(super) fn poll(&mut self, address: &Address, out: &mut Outbox, cx: &mut Context<'_>) {
        // A revoked key ends the connection even while its socket takes nothing.
        match self.mailbox.poll_close(cx) {
            None => {}
            Some(CloseReason::NodeRestarts) => self.leave(),
            Some(CloseReason::KeyRevoked) => {
                if self.leaving != Leaving::Over {
                    self.leaving = Leaving::Over;
                    self.ask_why();
                }
                self.poll_confirming(out, cx);
                return;
            }
            Some(reason) => {
                out.close(close_code(reason));
                return;
            }
        }
        self.let_go(out);
        self.poll_confirming(out, cx);
        if !out.is_empty() {
            return;
        }
        self.poll_flights(out, cx);
        self.take_up(out, cx);
        if self.leaving != Leaving::No {
            if self.leaving != Leaving::Over && out.is_empty() && self.is_quiet() {
                self.say_goodbye(out);
            }
            return;
        }
        while out.has_room() && self.unacknowledged.items.len() < UNACKNOWLEDGED_MAX {
            if out.is_ping_due() {
                self.cover(out);
            }
            let Some((guest, next)) = self.mailbox.poll_take(cx) else {
                if let Some(village) = &self.village {
                    village.go_on(self.mailbox.take_refused());
                }
                break;
            };
            if let Some(guest) = guest {
                self.hand_on(&guest, next, address, out);
                continue;
            }
            match next {
                Next::Message(message) => self.deliver(&message, address, out),
                Next::Skipped(priority, [from, to], reason) => {
                    say(out, self.is_packed, &frames::skipped(priority, from, to, reason, None));
                }
                Next::Live(frame) => say(out, self.is_packed, &frame),
            }
        }
        self.cover(out);
    }

    fn poll_flights(&mut self, out: &mut Outbox, cx: &mut Context<'_>) {
        while let Some(flights) = &mut self.flights {
            match flights.poll_next_unpin(cx) {
                Poll::Ready(Some(outcome)) => self.land(outcome, out),
                Poll::Ready(None) => self.flights = None,
                Poll::Pending => break,
            }
        }
    }
}

fn close_code(reason: CloseReason) -> CloseCode {
    match reason {
        CloseReason::SlowReader => CloseCode::TooSlow,
        CloseReason::NodeRestarts => CloseCode::Restart,
        _ => CloseCode::TryAgainLater,
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.mailbox.close();
    }
}
