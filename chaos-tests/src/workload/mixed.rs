//! The main workload of the fault tests, which has senders and recipients of every kind.

use std::{net::SocketAddr, ops::Range, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use heliograph_client::{ApiKey, Client, ClientConfig};
use hyper::StatusCode;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{
    background::{ExchangeWorkload, LiveStream, RegistrationWorkload},
    connection::{ClientOptions, Connection, Node},
    driver::{Driver, WorkloadReport},
    generator::{Content, MessageGenerator, random_content},
    recipient::{ReceiveMode, Recipient},
    schedule::Schedule,
    sender::{SendMode, Sender},
};
use crate::{
    history::{MailboxNumber, Operation},
    recorder::Recorder,
    wire::{ClientEndpoint, Device, message_frame},
};

/// The size of a parked message in bytes, which is large enough to be stored as a blob.
const PARKED_BLOB_BYTES: usize = 160 * 1024;
/// Maximum time until a new cluster accepts a blob.
const PARK_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between attempts to send a parked blob.
const PARK_INTERVAL: Duration = Duration::from_millis(100);
/// At the end of a test, the workload stops waiting for messages if no message has been delivered
/// for this long. The timeout is long enough for a Raft election to finish and for an idle
/// recipient to then switch to another node.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for mailboxes to become empty after all messages were delivered. Recipients that
/// acknowledge with WebSocket Pongs are the slowest, because they must wait for the server's Ping.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between one sender's messages while the test overloads the cluster. The interval is
/// very short, so that the sender sends as fast as the relay responds.
const OVERLOAD_SEND_INTERVAL: Duration = Duration::from_millis(1);

/// The number of test clients and the rate at which they send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkloadConfig {
    /// The number of mailboxes. They are divided evenly among 4 kinds of recipients, which read and
    /// acknowledge messages in different ways.
    pub mailboxes: u32,
    /// The number of senders per mailbox. The senders are divided evenly among REST, WebSocket and
    /// the client library.
    pub senders: u32,
    /// The minimum interval between a sender's messages.
    pub send_interval: Duration,
    /// The number of messages after which a client switches to the next node.
    pub messages_per_node: u32,
    /// The number of background live streams.
    pub streams: u32,
    /// The number of background device registrations per second.
    pub registrations: u32,
    /// The number of large messages that the test sends but never reads. Nodes store large messages
    /// in separate files (blobs), so these messages ensure that such files exist during the test.
    pub parked_blobs: u32,
    /// Whether each device registers from its own loopback address, and so has its own storage
    /// allowance.
    pub separate_networks: bool,
    /// The factor that slows down the registrations.
    pub slowdown: u32,
}

impl WorkloadConfig {
    /// Returns a workload that a debug build on a busy machine handles easily: 12 mailboxes and 24
    /// senders, each at 1 message per second.
    pub const fn light() -> Self {
        Self {
            mailboxes: 12,
            senders: 2,
            send_interval: Duration::from_secs(1),
            messages_per_node: 10,
            streams: 0,
            registrations: 0,
            parked_blobs: 0,
            separate_networks: false,
            slowdown: 1,
        }
    }
}

/// A running workload of senders and recipients.
#[derive(Debug)]
pub struct Workload {
    /// The senders, the recipients and the background tasks.
    pub driver: Driver,
    nodes: Vec<SocketAddr>,
    config: WorkloadConfig,
    /// The owners of the mailboxes, which are the devices with the lowest numbers.
    owners: Vec<Device>,
    device_count: u32,
    /// The extra senders that an overload fault has started.
    overload: JoinSet<()>,
    stop_overload: CancellationToken,
}

impl Workload {
    /// Registers the devices and starts the senders. Recipients are not started yet.
    ///
    /// # Errors
    /// Returns an error if a device cannot be registered.
    pub async fn start(
        nodes: &[SocketAddr],
        config: WorkloadConfig,
        recorder: &Recorder,
    ) -> Result<Self> {
        let generator =
            MessageGenerator::new(rand::random(), Content::Varied { max_bytes: usize::MAX });
        let options = ClientOptions {
            messages_per_node: config.messages_per_node,
            ..ClientOptions::FAULT_TEST
        };
        let mut workload = Self {
            driver: Driver::new(recorder.clone(), generator, options),
            nodes: nodes.to_vec(),
            config,
            owners: Vec::new(),
            device_count: 0,
            overload: JoinSet::new(),
            stop_overload: CancellationToken::new(),
        };
        for (number, owner) in workload.register(config.mailboxes).await? {
            let (mode, nodes) = match number % 4 {
                0 => (ReceiveMode::FrameAck, workload.wire_nodes()),
                1 => (ReceiveMode::Polling, workload.wire_nodes()),
                2 => (ReceiveMode::PongAck, workload.wire_nodes()),
                _ => (ReceiveMode::FrameAck, workload.sdk_nodes(&owner)?),
            };
            let device = workload.driver.device(number, &owner.api_key, nodes);
            workload.driver.add_recipient(Recipient { device, mode });
            workload.owners.push(owner);
        }
        let senders = workload.register(config.mailboxes * config.senders).await?;
        let albums = workload.register(config.parked_blobs).await?;
        try_join_all(albums.iter().map(|(_, album)| workload.park_blob(album))).await?;
        workload.start_background().await?;
        for (index, sender) in (0..).zip(senders) {
            let sender =
                workload.new_sender(sender, index / config.senders, config.send_interval)?;
            workload.driver.start_sender(sender);
        }
        Ok(workload)
    }

    /// Registers `count` more devices, and returns each with its number.
    async fn register(&mut self, count: u32) -> Result<Vec<(u32, Device)>> {
        let numbers = self.take_numbers(count);
        let mut endpoints: Vec<_> = self.nodes.iter().copied().map(ClientEndpoint::plain).collect();
        if self.config.separate_networks {
            endpoints = ClientEndpoint::per_client(&endpoints, numbers.end);
        }
        Ok(numbers.clone().zip(self.driver.register(&endpoints, numbers).await?).collect())
    }

    fn take_numbers(&mut self, count: u32) -> Range<u32> {
        self.device_count += count;
        self.device_count - count..self.device_count
    }

    fn wire_nodes(&self) -> Vec<Node> {
        self.nodes.iter().map(|node| Node::Wire(ClientEndpoint::plain(*node))).collect()
    }

    fn sdk_nodes(&self, device: &Device) -> Result<Vec<Node>> {
        let timeout = ClientOptions::FAULT_TEST.request_timeout;
        let config = ClientConfig { timeout, ..ClientConfig::default() };
        let node = |address| {
            let client = Client::new(&format!("http://{address}"), &config)?;
            Ok(Node::Sdk(client.with_key(ApiKey::from_text(&device.api_key)).into()))
        };
        self.nodes.iter().map(node).collect()
    }

    fn new_sender(
        &self,
        (number, device): (u32, Device),
        mailbox: u32,
        interval: Duration,
    ) -> Result<Sender> {
        let (mode, nodes) = match number % 3 {
            0 => (SendMode::Rest, self.wire_nodes()),
            1 => (SendMode::WebSocket, self.wire_nodes()),
            // The client library cannot send while the nodes' clocks are wrong, so this sender
            // alternates between the library and the other client.
            _ => (SendMode::Rest, [self.sdk_nodes(&device)?, self.wire_nodes()].concat()),
        };
        let connection = Connection::new(&self.driver.device(number, &device.api_key, nodes));
        // The mailboxes take turns, or a run would measure only one burst per interval. The senders
        // of one mailbox still race with each other.
        let delay = interval * mailbox / self.config.mailboxes;
        Ok(Sender { connection, mode, schedule: Schedule::every(interval, delay, mailbox) })
    }

    /// Sends a large message to a device that never reads it, so that the nodes keep the message's
    /// blob files on disk.
    async fn park_blob(&self, album: &Device) -> Result<()> {
        let sender = self.owners.first().context("sending a blob requires a mailbox")?;
        let body = message_frame(&album.id, &album.id, 1, &random_content(PARKED_BLOB_BYTES));
        let (mut rest, deadline) =
            (sender.rest_client(self.nodes[0]), Instant::now() + PARK_TIMEOUT);
        loop {
            // A new cluster rejects blobs for a short time after it starts.
            let response = rest.post_raw("/api/v1/messages/send", body.clone(), PARK_TIMEOUT).await;
            let problem = match response {
                Ok(reply) if reply.status == StatusCode::ACCEPTED => return Ok(()),
                Ok(reply) => format!("{} {}", reply.status, String::from_utf8_lossy(&reply.bytes)),
                Err(error) => error.to_string(),
            };
            ensure!(Instant::now() < deadline, "a large message was not accepted: {problem}");
            sleep(PARK_INTERVAL).await;
        }
    }

    /// Starts the live streams and the registration of devices.
    async fn start_background(&mut self) -> Result<()> {
        let (nodes, generator) = (self.nodes.clone(), self.driver.generator().clone());
        let recorder = self.driver.recorder().clone();
        for pair in self.register(2 * self.config.streams).await?.as_chunks().0 {
            let [(sender, from), (recipient, to)] = pair.clone();
            let (process, mailbox) = (sender + 1, MailboxNumber(recipient));
            let (nodes, generator, recorder) = (nodes.clone(), generator.clone(), recorder.clone());
            let stream = LiveStream { process, mailbox, from, to, nodes, generator, recorder };
            self.driver.start_background(stream.clone().run_sender());
            self.driver.start_background(stream.run_receiver());
        }
        let period = Duration::from_secs(self.config.slowdown.into());
        if let Some(interval) = period.checked_div(self.config.registrations) {
            let process = self.take_numbers(1).end;
            let registrations =
                RegistrationWorkload { process, interval, nodes, generator, recorder };
            self.driver.start_background(registrations.run());
        }
        Ok(())
    }

    /// Starts the traffic of files, Mosaic and Meshtastic. `mqtt` has the nodes' MQTT addresses.
    pub(crate) async fn start_exchanges(&mut self, mqtt: Vec<SocketAddr>) -> Result<()> {
        let pair = self.register(2).await?;
        let ((sender, from), (_, to)) = (pair[0].clone(), pair[1].clone());
        let (nodes, recorder) = (self.nodes.clone(), self.driver.recorder().clone());
        let exchanges = ExchangeWorkload { process: sender + 1, from, to, nodes, mqtt, recorder };
        self.driver.start_background(exchanges.run());
        Ok(())
    }

    /// Returns the device that owns each mailbox, in the order of the mailboxes' numbers.
    pub fn owners(&self) -> &[Device] {
        &self.owners
    }

    /// Stops waiting for the messages among `writes`, which an operator has given up.
    pub fn abandon(&self, writes: &[Operation]) {
        for write in writes {
            if let Operation::Send { message, .. } = write {
                self.driver.recorder().observe(|seen, _| seen.messages.abandon(*message));
            }
        }
    }

    /// Starts additional senders that send as fast as they can.
    ///
    /// # Errors
    /// Returns an error if a device cannot be registered.
    pub async fn start_overload(&mut self, senders: u32) -> Result<()> {
        for (index, sender) in (0..).zip(self.register(senders).await?) {
            let mailbox = index % self.config.mailboxes;
            let sender = self.new_sender(sender, mailbox, OVERLOAD_SEND_INTERVAL)?;
            self.overload.spawn(sender.run(self.stop_overload.clone()));
        }
        Ok(())
    }

    /// Stops the senders started by [`Self::start_overload`], and waits for their in-flight sends
    /// to complete.
    ///
    /// # Errors
    /// Returns an error if a sender task failed.
    pub async fn end_overload(&mut self) -> Result<()> {
        std::mem::take(&mut self.stop_overload).cancel();
        while let Some(result) = self.overload.join_next().await {
            result.context("a sender task failed")?;
        }
        Ok(())
    }

    /// Stops all senders and waits for their in-flight sends to complete.
    ///
    /// # Errors
    /// Returns an error if a client task failed.
    pub async fn stop_sending(&mut self) -> Result<()> {
        self.end_overload().await?;
        self.driver.stop_sending().await
    }

    /// Stops the senders, waits until all accepted messages are delivered and acknowledged, and
    /// records a final read of each mailbox.
    ///
    /// # Errors
    /// Returns an error if a client task failed or a mailbox cannot be read.
    pub async fn finish(self) -> Result<WorkloadReport> {
        self.finish_with_timeout(DRAIN_TIMEOUT).await
    }

    /// Finishes the workload like [`Self::finish`], but stops waiting for undelivered messages once
    /// no message has arrived for `drain_timeout`.
    ///
    /// # Errors
    /// Returns an error if a client task failed or a mailbox cannot be read.
    pub async fn finish_with_timeout(mut self, drain_timeout: Duration) -> Result<WorkloadReport> {
        self.end_overload().await?;
        self.driver.finish(drain_timeout, ACK_TIMEOUT.min(drain_timeout)).await
    }
}
