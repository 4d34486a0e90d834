//! The traffic of one test device.
//!
//! The devices form a ring: each sends to the next one, and reads its own mailbox. Half of them use
//! a WebSocket through the client library, and the others use HTTP requests. All acknowledge over
//! HTTP, because only then does the cluster confirm an acknowledgement.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use heliograph_client::{
    AckMode, AuthMethod, Client, ClientError, ClientEvent, EventStream, MessageSender,
    OutgoingMessage, ReceiveOptions, ReceivedMessage,
};
use heliograph_cluster_api::model::{DeviceId, MessageId, Priority};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    ledger::{Delivery, FinalRead},
    observations::{Observations, message_number},
    target::{REQUEST_TIMEOUT, describe, error_code},
};
use crate::{history::MessageNumber, workload::MessageGenerator};

/// The delay after a failed request. It limits the load that retries add during an outage, and is
/// short compared with an outage.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest `Retry-After` delay that is honored. A longer delay would hide the recovery.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time for which the cluster holds a poll of an empty mailbox.
const POLL_WAIT: Duration = Duration::from_secs(2);
/// The time after which a client moves to the next URL, so that new nodes get traffic too.
const SESSION_TIME: Duration = Duration::from_secs(30);
/// The WebSocket close code of a node that is draining.
const NODE_RESTARTING: u16 = 1012;
/// The maximum number of messages in one acknowledgement.
const MAX_ACK_BATCH: usize = 100;
/// A recipient acknowledges its messages once no more have arrived for this long.
const ACK_DELAY: Duration = Duration::from_millis(5);

/// The state that all tasks of a run share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) started: Instant,
    pub(super) observations: Mutex<Observations>,
    pub(super) generator: MessageGenerator,
    pub(super) devices: Vec<DeviceId>,
    /// The time between two messages of one device.
    pub(super) send_interval: Duration,
    /// The time after which a sender gives up on a message. It must be shorter than the cluster's
    /// deduplication window, or a retry could store the message twice.
    pub(super) send_timeout: Duration,
    /// The largest content that the cluster accepts, in bytes.
    pub(super) max_content_bytes: usize,
}

impl Shared {
    /// Calls `update` with the observations and the time since the start of the run.
    pub(super) fn observe<T>(&self, update: impl FnOnce(&mut Observations, Duration) -> T) -> T {
        let mut observations = self.observations.lock().unwrap_or_else(PoisonError::into_inner);
        // Read the clock under the lock, so that times never decrease.
        update(&mut observations, self.started.elapsed())
    }

    fn message(&self, mailbox: u32, number: u32) -> OutgoingMessage {
        // Every 40th message is large. The offset keeps the devices from all sending theirs at once.
        let content_number = message_number(mailbox, number.wrapping_add(mailbox));
        let mut content = self.generator.content_bytes(content_number);
        let number = message_number(mailbox, number);
        content.truncate(self.max_content_bytes);
        let (id, priority) = (self.generator.message_id(number), self.generator.priority(number));
        OutgoingMessage {
            message_id: MessageId::new(&id).expect("generated ids are valid"),
            priority: Priority::try_from(priority).expect("generated priorities are valid"),
            ..OutgoingMessage::new(self.devices[mailbox as usize].clone(), content)
        }
    }
}

/// One test device.
pub(super) struct Device {
    pub(super) shared: Arc<Shared>,
    /// The device's number, which is also the number of its mailbox.
    pub(super) number: u32,
    /// An authenticated client for each URL.
    pub(super) clients: Vec<Client>,
    pub(super) uses_websocket: bool,
    /// The sending half of the device's WebSocket, while it is connected.
    pub(super) socket: Mutex<Option<MessageSender>>,
}

/// The position of a sender or recipient in the list of URLs.
struct Route {
    index: usize,
    since: Instant,
    failures: usize,
}

impl Route {
    fn advance(&mut self) {
        (self.index, self.since) = (self.index + 1, Instant::now());
    }
}

impl Device {
    /// Sends and receives until `stop` is canceled. Then completes the last send and reads the
    /// mailbox to its end. That can take forever, so the caller must enforce a deadline.
    pub(super) async fn run(self, stop: CancellationToken) {
        tokio::select! {
            () = self.send_until(&stop) => {}
            () = self.receive_forever() => {}
        }
        self.set_socket(None);
        let final_read = self.read_to_end().await;
        self.shared.observe(|seen, _| seen.record_final_read(self.number, final_read));
    }

    fn route(&self) -> Route {
        Route { index: self.number as usize, since: Instant::now(), failures: 0 }
    }

    fn client(&self, route: &mut Route) -> &Client {
        if route.since.elapsed() >= SESSION_TIME {
            route.advance();
        }
        &self.clients[route.index % self.clients.len()]
    }

    fn set_socket(&self, socket: Option<MessageSender>) {
        *self.socket.lock().unwrap_or_else(PoisonError::into_inner) = socket;
    }

    /// Records a failed request, moves to the next URL, and waits if that is appropriate.
    async fn fail_over(&self, route: &mut Route, error: &ClientError) {
        self.shared.observe(|seen, at| {
            seen.record_error(describe(error), at);
            if error_code(error) == "token_invalid" {
                seen.record_forgotten_device(self.number, at);
            }
        });
        route.advance();
        route.failures += 1;
        // Skip nodes that are down or draining without a delay, as a load balancer would. Pause
        // after each round through all URLs.
        let is_round_complete = route.failures.is_multiple_of(self.clients.len());
        if !error.is_retryable() {
            sleep(MAX_RETRY_DELAY).await;
        } else if is_round_complete {
            sleep(error.retry_after().unwrap_or_default().clamp(RETRY_DELAY, MAX_RETRY_DELAY))
                .await;
        }
    }

    async fn send_until(&self, stop: &CancellationToken) {
        let Shared { devices, send_interval, started, .. } = &*self.shared;
        let count = devices.len() as u32;
        let mailbox = (self.number + 1) % count;
        // Spread the devices' messages evenly over the interval.
        let mut tick = interval_at(*started + *send_interval / count * self.number, *send_interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut route = self.route();
        loop {
            tokio::select! {
                // Check for cancellation first, because the timer may always be ready.
                biased;
                () = stop.cancelled() => break,
                _ = tick.tick() => {}
            }
            let Some(number) = self.shared.observe(|seen, at| seen.start_send(mailbox, at)) else {
                continue;
            };
            let is_accepted = self.send(&self.shared.message(mailbox, number), &mut route).await;
            self.shared.observe(|seen, at| match is_accepted {
                true => seen.accept(mailbox, number, at),
                false => seen.abandon(mailbox, number),
            });
        }
        self.shared.observe(|seen, at| seen.stop_sending(mailbox, at));
    }

    /// Sends a message until the cluster accepts it. Returns `false` if the sender gave up.
    async fn send(&self, message: &OutgoingMessage, route: &mut Route) -> bool {
        let deadline = Instant::now() + self.shared.send_timeout;
        let socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(socket) = socket {
            match socket.send(message).await {
                Ok(_) => return true,
                // The recipient records a broken connection, unless it closed the socket itself.
                Err(ClientError::ConnectionLost) => {}
                Err(error) => {
                    self.set_socket(None);
                    self.fail_over(route, &error).await;
                }
            }
        }
        while Instant::now() < deadline {
            let Err(error) = self.client(route).send(message).await else { return true };
            self.fail_over(route, &error).await;
            if !error.is_retryable() {
                break;
            }
        }
        false
    }

    async fn receive_forever(&self) {
        let mut route = self.route();
        loop {
            let client = self.client(&mut route);
            let result = match self.uses_websocket {
                true => self.read_websocket(client).await,
                false => self.poll(client, POLL_WAIT).await.map(drop),
            };
            self.set_socket(None);
            if let Err(error) = result {
                self.fail_over(&mut route, &error).await;
            }
        }
    }

    /// Reads the mailbox over a WebSocket for the time of one session.
    async fn read_websocket(&self, client: &Client) -> Result<(), ClientError> {
        self.shared.observe(|seen, _| seen.ledger(self.number).start_read());
        // The connection closes with its last sender, so keep one for the whole session.
        let (socket, mut events) = client.connect(AckMode::Explicit).await?;
        self.set_socket(Some(socket.clone()));
        let connected_at = Instant::now();
        while connected_at.elapsed() < SESSION_TIME {
            let messages = self.next_batch(&mut events).await?;
            self.acknowledge(client, &messages).await?;
            let is_stalled = self.shared.observe(|seen, at| {
                let since = seen.ledger(self.number).waiting_since();
                since.is_some_and(|since| at - since > REQUEST_TIMEOUT)
            });
            // A silent connection may be half open, as after a network partition.
            if is_stalled && connected_at.elapsed() > REQUEST_TIMEOUT {
                return Err(ClientError::Timeout);
            }
        }
        Ok(())
    }

    /// Receives and records the messages that arrive next, if any arrive soon.
    async fn next_batch(
        &self,
        events: &mut EventStream,
    ) -> Result<Vec<ReceivedMessage>, ClientError> {
        let mut messages = Vec::new();
        while messages.len() < MAX_ACK_BATCH {
            let wait = if messages.is_empty() { MAX_RETRY_DELAY } else { ACK_DELAY };
            match timeout(wait, events.next()).await {
                Ok(Some(ClientEvent::Message(message))) => {
                    self.record_delivery(&message);
                    messages.push(message);
                }
                Ok(Some(ClientEvent::Closed(Some(code)))) => return Err(ClientError::Closed(code)),
                // The node is draining, and the client library has reconnected to the same URL.
                Ok(Some(ClientEvent::Resumed(AuthMethod::ApiKey))) => {
                    return Err(ClientError::Closed(NODE_RESTARTING));
                }
                Ok(Some(ClientEvent::Closed(None)) | None) => {
                    return Err(ClientError::ConnectionLost);
                }
                Ok(Some(_)) => {}
                Err(_) => break,
            }
        }
        Ok(messages)
    }

    /// Fetches, records and acknowledges waiting messages. Returns their number.
    async fn poll(&self, client: &Client, wait: Duration) -> Result<usize, ClientError> {
        self.shared.observe(|seen, _| seen.ledger(self.number).start_read());
        let options = ReceiveOptions { limit: MAX_ACK_BATCH, wait, after: None };
        let messages = client.receive(&self.shared.devices[self.number as usize], options).await?;
        let new = messages.iter().filter(|message| self.record_delivery(message)).count();
        self.acknowledge(client, &messages).await?;
        // Do not spin if the cluster keeps returning old messages, or ignores the waiting time.
        if new == 0 && !(messages.is_empty() && wait.is_zero()) {
            sleep(ACK_DELAY).await;
        }
        Ok(messages.len())
    }

    /// Reads the mailbox until it is empty after its sender has stopped.
    async fn read_to_end(&self) -> FinalRead {
        let mut route = self.route();
        let mut wait = Duration::ZERO;
        loop {
            let state = |seen: &mut Observations, _| {
                (seen.has_sender_stopped(self.number), seen.ledger(self.number).waiting_since())
            };
            let (has_sender_stopped, waiting_since) = self.shared.observe(state);
            match self.poll(self.client(&mut route), wait).await {
                // Before a missing message counts as lost, it gets the time of one long poll.
                Ok(0) if has_sender_stopped && (waiting_since.is_none() || wait == POLL_WAIT) => {
                    return FinalRead::Empty;
                }
                Ok(0) if has_sender_stopped => wait = POLL_WAIT,
                Ok(0) => sleep(RETRY_DELAY).await,
                Ok(_) => wait = Duration::ZERO,
                Err(error) => {
                    self.fail_over(&mut route, &error).await;
                    if has_sender_stopped && error_code(&error) == "token_invalid" {
                        return FinalRead::DeviceUnknown;
                    }
                }
            }
        }
    }

    /// Returns the number of a message that was sent to this device.
    fn number_of(&self, message: &ReceivedMessage) -> Option<u32> {
        let MessageNumber(number) = self.shared.generator.parse_id(message.message_id.as_str())?;
        (number >> 32 == u64::from(self.number)).then_some(number as u32)
    }

    /// Records a delivery. Returns `true` if the message arrived for the first time.
    fn record_delivery(&self, message: &ReceivedMessage) -> bool {
        let devices = &self.shared.devices;
        let sender = &devices[(self.number as usize + devices.len() - 1) % devices.len()];
        let number = self.number_of(message);
        let is_intact = number.is_some_and(|number| {
            let sent = self.shared.message(self.number, number);
            (&sent.content, sent.priority, sender)
                == (&message.content, message.priority, &message.sender)
        });
        let delivery = Delivery { number, seq: message.seq, is_intact };
        self.shared.observe(|seen, at| seen.deliver(self.number, delivery, at))
    }

    async fn acknowledge(
        &self,
        client: &Client,
        messages: &[ReceivedMessage],
    ) -> Result<(), ClientError> {
        if messages.is_empty() {
            return Ok(());
        }
        let items: Vec<_> = messages.iter().map(ReceivedMessage::ack).collect();
        client.acknowledge(&items).await?;
        self.shared.observe(|seen, _| {
            for number in messages.iter().filter_map(|message| self.number_of(message)) {
                seen.ledger(self.number).acknowledge(number);
            }
        });
        Ok(())
    }
}
