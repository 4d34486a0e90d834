//! `GET /api/v1/messages/stream`: the live feed as Server-Sent Events, for networks that let no WebSocket through.
//! Devices acknowledge over REST.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use heliograph_contracts::{
    Principal, Session, Window,
    model::{Message, Priority},
};
use heliograph_server::{Answer, Broken, Budget, Call, Problem, answer_events, metrics::Held};
use tokio::time::{Interval, interval};

use super::{
    frames,
    mailbox::{Mailbox, Next},
};
use crate::{
    address::Address,
    cursor::Cursor,
    gateway::Gateway,
    metrics::{self, DEVICES},
    wire::write_message,
};

/// Between two signs of life: proxies cut what is silent for a minute.
const PULSE: Duration = Duration::from_secs(25);

impl Gateway {
    pub(crate) async fn stream(&self, call: &mut Call) -> Result<Answer, Problem> {
        let principal = self.identify(call).await?;
        let last = call.parts.headers.get("last-event-id").and_then(|last| last.to_str().ok());
        let cursor = last.and_then(Cursor::parse).unwrap_or_default();
        let address = self.address(&call.origin());
        Ok(answer_events(Events::new(self, call.budget(), principal, cursor, address)))
    }
}

struct Events {
    principal: Principal,
    address: Arc<Address>,
    session: Arc<dyn Session>,
    mailbox: Arc<Mailbox>,
    cursor: Cursor,
    /// Handed out last: the connection has taken it when the next one is asked for.
    handed: Option<(Priority, u64)>,
    pulse: Interval,
    leaving: BoxFuture<'static, ()>,
    _held: Held,
}

impl Events {
    fn new(
        gateway: &Gateway,
        budget: &Budget,
        principal: Principal,
        cursor: Cursor,
        address: Arc<Address>,
    ) -> Self {
        let mailbox = Arc::new(Mailbox::new(budget.claim()));
        let socket = &gateway.config.socket;
        let window = Window { messages: socket.window_messages, bytes: socket.window_bytes };
        let session =
            gateway.relay.connect(&principal, &[], window, Arc::clone(&mailbox) as Arc<_>);
        let poll = gateway.departures.long_poll(Duration::MAX);
        Self {
            principal,
            address,
            session,
            mailbox,
            cursor,
            handed: None,
            pulse: interval(PULSE),
            leaving: Box::pin(async move { poll.over().await }),
            _held: Held::new(DEVICES),
        }
    }

    fn message(&mut self, message: &Message) -> Option<Bytes> {
        let place = message.place();
        if !self.cursor.take(place.0, place.1, message.accepted_ms) {
            // It got it over an earlier connection, and has not acknowledged it yet.
            self.session.written(&[place]);
            return None;
        }
        self.handed = Some(place);
        let mut json = Vec::new();
        write_message(&mut json, message, &self.principal.device, &self.address);
        Some(event(format!("id: {}\n", self.cursor.text()).into_bytes(), &json))
    }
}

/// Completes an event with `json` as its data, after the fields in `event`.
///
/// Fields that are passed through from the sender keep their formatting, so they may contain line
/// breaks. A line break would end the data field and truncate the message. JSON allows raw
/// line breaks only between tokens, where a space means the same.
fn event(mut event: Vec<u8>, json: &[u8]) -> Bytes {
    event.extend_from_slice(b"data: ");
    event.extend(json.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
    event.extend_from_slice(b"\n\n");
    event.into()
}

impl Stream for Events {
    type Item = Result<Bytes, Broken>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(place) = self.handed.take() {
            self.session.written(&[place]);
            metrics::delivered(1);
        }
        // The device connects again, to another node where this one goes away.
        if self.mailbox.poll_close(cx).is_some() || self.leaving.as_mut().poll(cx).is_ready() {
            return Poll::Ready(None);
        }
        while let Some((_, next)) = self.mailbox.poll_take(cx) {
            let event = match next {
                Next::Message(message) => self.message(&message),
                Next::Skipped(priority, [from, to], reason) => {
                    self.cursor.take(priority, to, 0);
                    Some(event(Vec::new(), &frames::skipped(priority, from, to, reason, None)))
                }
                Next::Live(frame) => Some(event(Vec::new(), &frame)),
            };
            if let Some(event) = event {
                return Poll::Ready(Some(Ok(event)));
            }
        }
        self.pulse.poll_tick(cx).map(|_| Some(Ok(Bytes::from_static(b":\n\n"))))
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.mailbox.close();
    }
}
