//! A run: mailboxes, senders, recipients of every manner, until told to stop; then the drain.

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
    history::{MailboxNumber, Operation, Phase, Recorder},
    wire::{Device, RestClient, WireError, register_with_secret},
};

/// How long registering a device may take, with all repetitions.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long one call of the run itself may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of the first live stream, where no mailbox has one.
const FIRST_STREAM_MAILBOX: u32 = 1_000_000;
/// How long nothing may arrive during the drain before it is over: longer than an election and
/// the recipients' patience with a dead socket.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long acknowledgements may take to reach the mailbox after everything was seen. The slowest
/// are a stock client's, which wait for the server's Ping.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// Between two looks at a mailbox that is not empty yet.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A sender of an overload sends as fast as it is answered.
const OVERLOAD_SEND_INTERVAL: Duration = Duration::from_millis(1);
/// Transports, in turn.
const TRANSPORTS: [SendMode; 3] = [SendMode::Rest, SendMode::WebSocket, SendMode::Sdk];
/// Manners, in turn.
const RECEIVE_MODES: [ReceiveMode; 4] =
    [ReceiveMode::ExplicitAck, ReceiveMode::Polling, ReceiveMode::PongAck, ReceiveMode::Sdk];

/// How big a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkloadConfig {
    /// How many mailboxes; each manner of receiving takes every fourth.
    pub mailboxes: u32,
    /// How many senders write to each; of all senders, each transport takes every third.
    pub senders: u32,
    /// A sender sends not more often than this.
    pub send_interval: Duration,
    /// After how many messages a client moves to the next node.
    pub messages_per_node: u32,
    /// How many live streams flow beside.
    pub streams: u32,
    /// How many devices are registered a second beside.
    pub registrations: u32,
    /// How many pictures wait all the time for devices that never come: pieces on the nodes' disks that stay.
    pub parked_blobs: u32,
}

impl WorkloadConfig {
    /// What an unoptimised cluster on a busy machine carries with ease: 12 mailboxes over the
    /// shards, 24 senders at a message a second.
    pub const fn light() -> Self {
        Self {
            mailboxes: 12,
            senders: 2,
            send_interval: Duration::from_secs(1),
            messages_per_node: 10,
            streams: 0,
            registrations: 0,
            parked_blobs: 0,
        }
    }
}

/// What a finished run tells beside its history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadReport {
    /// How many messages were accepted.
    pub accepted: u64,
    /// How many of them were not seen when the drain was given up.
    pub missing: usize,
    /// Answers that a correct relay never gives to a correct client.
    pub rejections: Vec<String>,
    /// How often connections went on at another node.
    pub resumed: ResumeCounts,
}

/// A run that goes on.
#[derive(Debug)]
pub struct Workload {
    nodes: Vec<SocketAddr>,
    recorder: Recorder,
    progress: Arc<Progress>,
    mailboxes: Vec<(MailboxNumber, Device)>,
    senders: JoinSet<()>,
    unstarted_recipients: Vec<Recipient>,
    recipients: JoinSet<()>,
    /// What flows beside the queues.
    background: JoinSet<()>,
    /// Senders of an overload.
    overload: JoinSet<()>,
    stop_senders: CancellationToken,
    stop_overload: CancellationToken,
    stop_recipients: CancellationToken,
    generator: MessageGenerator,
    config: WorkloadConfig,
    /// The number of the next client; 0 is whoever inflicts faults.
    next_process: u32,
}

impl Workload {
    /// Registers the devices and starts the senders at `nodes`; nobody reads yet.
    ///
    /// # Errors
    /// When a device cannot be registered.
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
        // At once: on disks that take their time each takes a second.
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

    /// How many messages were accepted so far.
    pub fn accepted(&self) -> u64 {
        self.progress.accepted_total()
    }

    /// Sends a picture to a device that never comes.
    async fn park_blob(&self, number: u32) -> Result<()> {
        let (_, sender) = self.mailboxes.first().context("nobody has a picture")?;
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
            // A cluster that was just formed takes none yet.
            let response = rest.post("/api/v1/messages/send", &body, REQUEST_TIMEOUT).await;
            if matches!(&response, Ok(reply) if reply.status == StatusCode::ACCEPTED) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "a picture is not accepted: {response:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets devices send each other live frames.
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

    /// Lets devices be registered, so many a second.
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

    /// The mailboxes' owners.
    pub fn mailboxes(&self) -> &[(MailboxNumber, Device)] {
        &self.mailboxes
    }

    /// Who sends to a mailbox, as a client of its own.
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

    /// Lets so many senders more send, without a pause between messages.
    ///
    /// # Errors
    /// When a device cannot be registered.
    pub async fn overload(&mut self, senders: u32) -> Result<()> {
        self.stop_overload = CancellationToken::new();
        for (i, client) in self.register_senders(senders).await?.into_iter().enumerate() {
            let (mailbox, device) = self.mailboxes[i % self.mailboxes.len()].clone();
            let sender = self.new_sender(client, &device, mailbox, OVERLOAD_SEND_INTERVAL);
            self.overload.spawn(sender.run(self.stop_overload.clone()));
        }
        Ok(())
    }

    /// Ends what [`Self::overload`] began; what is under way is seen through.
    ///
    /// # Errors
    /// When a sender failed.
    pub async fn end_overload(&mut self) -> Result<()> {
        self.stop_overload.cancel();
        while let Some(result) = self.overload.join_next().await {
            result.context("a sender failed")?;
        }
        Ok(())
    }

    /// Devices of so many clients that send, each under its client's number.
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
            match register_with_secret(
                &mut RestClient::new(node, None),
                &id,
                &secret,
                REQUEST_TIMEOUT,
            )
            .await
            {
                Ok(device) => return Ok(device),
                Err(error) if Instant::now() >= deadline => {
                    return Err(error).context("a device could not be registered");
                }
                Err(
                    WireError::UnexpectedResponse { status: 503 | 429, .. } | WireError::Timeout,
                ) => {}
                // A node that is not there.
                Err(WireError::NotConnected(_)) => node_index += 1,
                Err(error) => return Err(error).context("a device could not be registered"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until `count` messages more are accepted.
    ///
    /// # Errors
    /// When that takes longer than `deadline`, or a client of the run has failed.
    pub async fn wait_for_accepted(&mut self, count: u64, timeout: Duration) -> Result<()> {
        self.progress.wait_for_accepted(count, timeout).await?;
        match self.senders.try_join_next().or_else(|| self.recipients.try_join_next()) {
            None => Ok(()),
            Some(result) => {
                result.context("a client of the run failed")?;
                bail!("a client of the run ended before it was told to")
            }
        }
    }

    /// Stops sending; what is under way is seen through.
    ///
    /// # Errors
    /// When a sender failed.
    pub async fn stop_sending(&mut self) -> Result<()> {
        self.end_overload().await?;
        self.stop_senders.cancel();
        while let Some(result) = self.senders.join_next().await {
            result.context("a sender failed")?;
        }
        while let Some(result) = self.background.join_next().await {
            result.context("a client of the run failed")?;
        }
        Ok(())
    }

    /// Stops sending, waits until everything accepted was seen and acknowledged, and takes down
    /// what is left in the mailboxes.
    ///
    /// # Errors
    /// When a client of the run failed, or a mailbox cannot be read at all.
    pub async fn finish(self) -> Result<WorkloadReport> {
        self.finish_with_timeout(DRAIN_TIMEOUT).await
    }

    /// As [`Self::finish`], giving up when nothing has arrived for `patience`.
    ///
    /// # Errors
    /// As [`Self::finish`].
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
        self.stop_recipients.cancel();
        while let Some(result) = self.recipients.join_next().await {
            result.context("a recipient failed")?;
        }
        let rejections = self.progress.rejections();
        let resumed = self.progress.resume_counts();
        Ok(WorkloadReport {
            accepted: self.progress.accepted_total(),
            missing,
            rejections,
            resumed,
        })
    }

    /// How much is pending in a mailbox when it is empty or the deadline has passed. Asks the
    /// nodes in turn: each must answer for every mailbox.
    async fn final_read(&self, device: &Device, index: usize, deadline: Instant) -> Result<u64> {
        let mut node_index = index;
        loop {
            let mut rest = device.rest_client(self.nodes[node_index % self.nodes.len()]);
            match recipient::fetch_pending(&mut rest, &device.id, 0).await {
                Ok(messages) if messages.is_empty() => return Ok(0),
                Ok(messages) if Instant::now() >= deadline => return Ok(messages.len() as u64),
                Err(error) if Instant::now() >= deadline => {
                    return Err(error).context("a mailbox cannot be read");
                }
                _ => {}
            }
            node_index += 1;
            sleep(POLL_INTERVAL).await;
        }
    }
}
