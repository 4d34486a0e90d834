//! The main workload. Senders and recipients of every mode run until they are stopped, and then the
//! mailboxes are drained.

use std::{net::SocketAddr, ops::Range, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use hyper::StatusCode;
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{
    background::{LiveStream, RegistrationWorkload},
    generator::MessageGenerator,
    progress::{Progress, ResumeCounts},
    recipient::{self, ReadIdAllocator, ReceiveMode, Recipient},
    sender::{SendMode, Sender},
};
use crate::{
    address::client_ip,
    history::{MailboxNumber, Operation, Phase, Recorder},
    wire::{ClientEndpoint, Device, WireError, register_with_secret},
};

/// Maximum time to register a device, including retries.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one setup request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The mailbox number under which the history records the recipient of the first live audio stream.
/// It is far above the numbers of real mailboxes, so that it cannot be confused with one.
const FIRST_STREAM_MAILBOX: u32 = 1_000_000;
/// At the end of a test, the workload stops waiting for messages if no message has been delivered
/// for this long. The timeout is long enough for a Raft election to finish and for an idle
/// recipient to then switch to another node.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for mailboxes to become empty after all messages were delivered. Recipients that
/// acknowledge with WebSocket Pongs are the slowest, because they must wait for the server's Ping.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between retries of setup requests. It is also the interval between checks of
/// whether a mailbox has become empty.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between one sender's messages while the test overloads the cluster. The interval is
/// very short, so that the sender sends as fast as the relay responds.
const OVERLOAD_SEND_INTERVAL: Duration = Duration::from_millis(1);
/// The ways of sending messages, which are assigned to the senders in turn.
const TRANSPORTS: [SendMode; 3] = [SendMode::Rest, SendMode::WebSocket, SendMode::Sdk];
/// The methods that test recipients use to read and acknowledge messages. The methods are assigned
/// to the mailboxes round-robin.
const RECEIVE_MODES: [ReceiveMode; 4] =
    [ReceiveMode::ExplicitAck, ReceiveMode::Polling, ReceiveMode::PongAck, ReceiveMode::Sdk];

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
        }
    }
}

/// The message and reconnection counts of the test clients, after they have finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadReport {
    /// The number of accepted messages.
    pub accepted: u64,
    /// The number of accepted messages that were still undelivered when the test stopped waiting
    /// for them.
    pub missing: usize,
    /// The errors with which the relay rejected valid requests. This list is empty unless the relay
    /// has a bug.
    pub rejections: Vec<String>,
    /// The number of times that the client library reconnected to another node and continued its
    /// session there.
    pub resumed: ResumeCounts,
}

/// A running workload of senders and recipients.
#[derive(Debug)]
pub struct Workload {
    nodes: Vec<SocketAddr>,
    recorder: Recorder,
    progress: Arc<Progress>,
    mailboxes: Vec<(MailboxNumber, Device)>,
    senders: JoinSet<()>,
    unstarted_recipients: Vec<Recipient>,
    recipients: JoinSet<Recipient>,
    /// The live stream and registration tasks.
    background: JoinSet<()>,
    /// The tasks of the extra senders that an overload fault has started.
    overload: JoinSet<()>,
    stop_senders: CancellationToken,
    stop_overload: CancellationToken,
    stop_recipients: CancellationToken,
    generator: MessageGenerator,
    config: WorkloadConfig,
    /// The number that will identify the next test client in the history. Number 0 is reserved for
    /// the fault injector.
    next_process: u32,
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
        let mut workload = Self {
            nodes: nodes.to_vec(),
            recorder: recorder.clone(),
            progress: Arc::default(),
            mailboxes: Vec::new(),
            senders: JoinSet::new(),
            unstarted_recipients: Vec::new(),
            recipients: JoinSet::new(),
            background: JoinSet::new(),
            overload: JoinSet::new(),
            stop_senders: CancellationToken::new(),
            stop_overload: CancellationToken::new(),
            stop_recipients: CancellationToken::new(),
            generator: MessageGenerator::new(rand::random()),
            config,
            next_process: 1,
        };
        let read_ids = Arc::new(ReadIdAllocator::default());
        // Register the devices concurrently, because each registration takes about 1 s on slow
        // disks.
        let owners = workload.register_devices("to", 0..config.mailboxes).await?;
        let mut senders =
            workload.register_senders(config.mailboxes * config.senders).await?.into_iter();
        for (number, device) in (0..).zip(owners) {
            let mailbox = MailboxNumber(number);
            workload.mailboxes.push((mailbox, device.clone()));
            for client in senders.by_ref().take(config.senders as usize) {
                let sender = workload.new_sender(client, &device, mailbox, config.send_interval);
                workload.senders.spawn(sender.run(workload.stop_senders.clone()));
            }
            let recipient = Recipient {
                process: workload.allocate_process(),
                device,
                mailbox,
                mode: RECEIVE_MODES[number as usize % RECEIVE_MODES.len()],
                nodes: workload.nodes.clone(),
                messages_per_node: config.messages_per_node,
                generator: workload.generator.clone(),
                recorder: recorder.clone(),
                read_ids: read_ids.clone(),
                progress: workload.progress.clone(),
            };
            workload.unstarted_recipients.push(recipient);
        }
        try_join_all((0..config.parked_blobs).map(|number| workload.park_blob(number))).await?;
        workload.start_streams(config.streams).await?;
        workload.start_registrations(config.registrations);
        Ok(workload)
    }

    /// Starts the recipients.
    pub fn start_recipients(&mut self) {
        for recipient in std::mem::take(&mut self.unstarted_recipients) {
            self.recipients.spawn(recipient.run(self.stop_recipients.clone()));
        }
    }

    /// Disconnects the recipients until [`Self::start_recipients`], so that messages wait on disk.
    ///
    /// # Errors
    /// Returns an error if a recipient task failed.
    pub async fn pause_recipients(&mut self) -> Result<()> {
        std::mem::take(&mut self.stop_recipients).cancel();
        while let Some(result) = self.recipients.join_next().await {
            self.unstarted_recipients.push(result.context("a recipient task failed")?);
        }
        Ok(())
    }

    /// Stops waiting for the messages among `writes`, which an operator has given up.
    pub fn abandon(&self, writes: &[Operation]) {
        for write in writes {
            if let Operation::Send { message, .. } = write {
                self.progress.abandon(*message);
            }
        }
    }

    /// Returns the number of messages accepted so far.
    pub fn accepted(&self) -> u64 {
        self.progress.accepted_total()
    }

    /// Sends a large message to a device that never reads it, so that the nodes keep the message's
    /// blob files on disk.
    async fn park_blob(&self, number: u32) -> Result<()> {
        let (_, sender) =
            self.mailboxes.first().context("sending a blob requires at least one mailbox")?;
        let device = self.register_device("album", number).await?;
        let message = MessageGenerator::blob_message(number);
        let body = json!({
            "recipient_id": device.id,
            "message_id": self.generator.message_id(message),
            "content": self.generator.content(message),
        });
        let mut rest = sender.rest_client(self.nodes[0]);
        let deadline = Instant::now() + REGISTER_TIMEOUT;
        loop {
            // Retry until the relay accepts the large message, because a new cluster rejects large
            // messages (blobs) for a short time after it starts.
            let response = rest.post("/api/v1/messages/send", &body, REQUEST_TIMEOUT).await;
            if matches!(&response, Ok(reply) if reply.status == StatusCode::ACCEPTED) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "a large message was not accepted: {response:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts `count` live streams, each between two new devices.
    async fn start_streams(&mut self, count: u32) -> Result<()> {
        for number in 0..count {
            let process = self.allocate_process();
            let stream = LiveStream {
                process,
                mailbox: MailboxNumber(FIRST_STREAM_MAILBOX + number),
                from: self.register_device("speaks", process).await?,
                to: self.register_device("hears", process).await?,
                nodes: self.nodes.clone(),
                generator: self.generator.clone(),
                recorder: self.recorder.clone(),
            };
            let (sender, receiver) = (stream.clone(), stream);
            let (stop_sender, stop_receiver) =
                (self.stop_senders.clone(), self.stop_senders.clone());
            self.background.spawn(async move {
                let _stopped: Option<()> =
                    stop_sender.run_until_cancelled(sender.run_sender()).await;
            });
            self.background.spawn(async move {
                let _stopped: Option<()> =
                    stop_receiver.run_until_cancelled(receiver.run_receiver()).await;
            });
        }
        Ok(())
    }

    /// Starts registering devices in the background at the given rate.
    fn start_registrations(&mut self, per_second: u32) {
        if per_second == 0 {
            return;
        }
        let registrations = RegistrationWorkload {
            process: self.allocate_process(),
            interval: Duration::from_secs(1) / per_second,
            nodes: self.nodes.clone(),
            generator: self.generator.clone(),
            recorder: self.recorder.clone(),
        };
        let stop = self.stop_senders.clone();
        self.background.spawn(async move {
            let _stopped: Option<()> = stop.run_until_cancelled(registrations.run()).await;
        });
    }

    /// Returns each mailbox with the device that owns it.
    pub fn mailboxes(&self) -> &[(MailboxNumber, Device)] {
        &self.mailboxes
    }

    /// Creates a sender that writes to `mailbox` from its own device.
    fn new_sender(
        &mut self,
        (process, device): (u32, Device),
        to: &Device,
        mailbox: MailboxNumber,
        send_interval: Duration,
    ) -> Sender {
        Sender {
            process,
            device,
            mailbox,
            recipient: to.id.clone(),
            mode: TRANSPORTS[process as usize % TRANSPORTS.len()],
            nodes: self.nodes.clone(),
            send_interval,
            messages_per_node: self.config.messages_per_node,
            generator: self.generator.clone(),
            recorder: self.recorder.clone(),
            progress: self.progress.clone(),
        }
    }

    fn allocate_process(&mut self) -> u32 {
        self.next_process += 1;
        self.next_process - 1
    }

    /// Starts additional senders that send as fast as they can.
    ///
    /// # Errors
    /// Returns an error if a device cannot be registered.
    pub async fn start_overload(&mut self, senders: u32) -> Result<()> {
        self.stop_overload = CancellationToken::new();
        for (i, client) in self.register_senders(senders).await?.into_iter().enumerate() {
            let (mailbox, device) = self.mailboxes[i % self.mailboxes.len()].clone();
            let sender = self.new_sender(client, &device, mailbox, OVERLOAD_SEND_INTERVAL);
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
        self.stop_overload.cancel();
        while let Some(result) = self.overload.join_next().await {
            result.context("a sender task failed")?;
        }
        Ok(())
    }

    /// Registers `count` sending devices and returns each with its process number.
    async fn register_senders(&mut self, count: u32) -> Result<Vec<(u32, Device)>> {
        let first = self.next_process;
        self.next_process += count;
        let devices = self.register_devices("from", first..self.next_process).await?;
        Ok((first..).zip(devices).collect())
    }

    async fn register_devices(&self, role: &str, numbers: Range<u32>) -> Result<Vec<Device>> {
        try_join_all(numbers.map(|number| self.register_device(role, number))).await
    }

    async fn register_device(&self, role: &str, number: u32) -> Result<Device> {
        let id = self.generator.device_id(role, number);
        let deadline = Instant::now() + REGISTER_TIMEOUT;
        let mut node_index = number as usize;
        let secret = rand::random();
        loop {
            let node = self.nodes[node_index % self.nodes.len()];
            let source = self.config.separate_networks.then(|| client_ip(number));
            let mut rest =
                ClientEndpoint { source, ..ClientEndpoint::plain(node) }.rest_client(None);
            match register_with_secret(&mut rest, &id, &secret, REQUEST_TIMEOUT).await {
                Ok(device) => return Ok(device),
                Err(error) if Instant::now() >= deadline => {
                    return Err(error).context("cannot register a device");
                }
                Err(
                    WireError::UnexpectedResponse { status: 503 | 429, .. } | WireError::Timeout,
                ) => {}
                // This node is down, so retry the registration on the next node.
                Err(WireError::NotConnected(_)) => node_index += 1,
                Err(error) => return Err(error).context("cannot register a device"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until `count` more messages have been accepted.
    ///
    /// # Errors
    /// Returns an error if that takes longer than `timeout`, or if a client task has ended.
    pub async fn wait_for_accepted(&mut self, count: u64, timeout: Duration) -> Result<()> {
        self.progress.wait_for_accepted(count, timeout).await?;
        let ended_recipient = || Some(self.recipients.try_join_next()?.map(drop));
        match self.senders.try_join_next().or_else(ended_recipient) {
            None => Ok(()),
            Some(result) => {
                result.context("a workload client task failed")?;
                bail!("a workload client exited before it was stopped")
            }
        }
    }

    /// Stops all senders and waits for their in-flight sends to complete.
    ///
    /// # Errors
    /// Returns an error if a client task failed.
    pub async fn stop_sending(&mut self) -> Result<()> {
        self.end_overload().await?;
        self.stop_senders.cancel();
        while let Some(result) = self.senders.join_next().await {
            result.context("a sender task failed")?;
        }
        while let Some(result) = self.background.join_next().await {
            result.context("a workload client task failed")?;
        }
        Ok(())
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
        self.start_recipients();
        self.stop_sending().await?;
        let missing = self.progress.wait_until_drained(drain_timeout).await;
        let deadline = Instant::now() + ACK_TIMEOUT.min(drain_timeout);
        for (index, (mailbox, device)) in self.mailboxes.iter().enumerate() {
            let pending = self.final_read(device, index, deadline).await?;
            let operation = Operation::FinalRead { mailbox: *mailbox, pending };
            self.recorder.record(0, Phase::Ok, operation);
        }
        self.pause_recipients().await?;
        let rejections = self.progress.rejections();
        let resumed = self.progress.resume_counts();
        Ok(WorkloadReport {
            accepted: self.progress.accepted_total(),
            missing,
            rejections,
            resumed,
        })
    }

    /// Polls a mailbox until it is empty or the deadline passes, and returns the number of messages
    /// left in it. Each poll goes to the next node, because every node must be able to serve every
    /// mailbox.
    async fn final_read(&self, device: &Device, index: usize, deadline: Instant) -> Result<u64> {
        let mut node_index = index;
        loop {
            let mut rest = device.rest_client(self.nodes[node_index % self.nodes.len()]);
            match recipient::fetch_pending(&mut rest, &device.id, 0).await {
                Ok(messages) if messages.is_empty() => return Ok(0),
                Ok(messages) if Instant::now() >= deadline => return Ok(messages.len() as u64),
                Err(error) if Instant::now() >= deadline => {
                    return Err(error).context("the final read of a mailbox failed");
                }
                _ => {}
            }
            node_index += 1;
            sleep(POLL_INTERVAL).await;
        }
    }
}
