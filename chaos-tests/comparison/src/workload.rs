//! Load generator for the third-party systems.
//!
//! Heliograph is benchmarked with its own generator in `chaos-tests/src/workload/`, which this
//! module mirrors.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use rustix::event::{Timespec, poll};
use tokio::{sync::mpsc, task::JoinSet, time::Instant};

use crate::{
    cluster::{ConfirmFuture, ConsumableCluster, Consumers, NODES, Publisher},
    message::{MESSAGE_BYTES, MessageHeader},
    report::format_number,
    resource_usage::{ResourceUsage, process_tree_usage},
    results::LoadResult,
    stats::LoadStats,
    wait::{POLL_INTERVAL, with_timeout},
};

/// Maximum number of publishing connections: 4 per node, as in Heliograph's load generator.
const MAX_SENDERS: u32 = 12;
/// Maximum number of messages queued per publisher in an open-loop test. A full queue means that
/// the target rate is too high.
const SEND_QUEUE_CAPACITY: usize = 100_000;
/// Maximum time to wait for confirmations and deliveries after the last message is sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How a load test decides when to send the next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadMode {
    /// Keeps this many messages in flight, sending a new one after each response.
    ClosedLoop(u32),
    /// Sends this many messages per second, regardless of responses.
    OpenLoop(u32),
}

/// Parameters of one load test.
#[derive(Clone, Copy, Debug)]
pub struct LoadPlan {
    /// Whether the test keeps a fixed number of messages in flight (closed loop) or sends at a
    /// fixed rate (open loop).
    pub mode: LoadMode,
    /// Number of mailboxes, which receive messages in round-robin order.
    pub mailboxes: u32,
    /// Unmeasured warm-up time.
    pub warm_up: Duration,
    /// Length of the measurement window.
    pub duration: Duration,
}

impl LoadPlan {
    /// Returns the name of the load test as shown in the results.
    pub fn name(&self) -> String {
        let mailboxes = match self.mailboxes {
            1 => "1 mailbox".to_owned(),
            count => format!("{} mailboxes", format_number(count.into())),
        };
        match self.mode {
            LoadMode::ClosedLoop(in_flight) => {
                format!("{mailboxes}, {} in flight", format_number(in_flight.into()))
            }
            LoadMode::OpenLoop(rate) => format!("{mailboxes}, {}/s", format_number(rate.into())),
        }
    }

    /// Returns the number of publishing connections.
    pub fn senders(&self) -> u32 {
        match self.mode {
            LoadMode::ClosedLoop(in_flight) => in_flight.clamp(1, MAX_SENDERS),
            LoadMode::OpenLoop(_) => MAX_SENDERS,
        }
    }
}

/// Runs a load test, and creates the mailboxes that it needs.
///
/// # Errors
/// Returns an error if a connection fails, the target rate cannot be sustained, or a message is not
/// delivered.
pub async fn run<C: ConsumableCluster>(cluster: &mut C, plan: LoadPlan) -> Result<LoadResult> {
    cluster.create_mailboxes(plan.mailboxes).await?;
    let mut publishers = Vec::new();
    for number in 0..plan.senders() {
        publishers.push(cluster.connect_publisher(number as usize % NODES).await?);
    }
    let stats = LoadStats::new(plan.warm_up, plan.duration);
    let mut consumers =
        cluster.start_consumers(plan.mailboxes, plan.senders(), stats.clone()).await?;
    let mut senders = spawn_senders(plan, publishers, &stats)?;
    tokio::time::sleep_until(stats.started_at() + plan.warm_up).await;
    let sample = CpuSample::now(cluster.pids())?;
    tokio::time::sleep_until(stats.started_at() + plan.warm_up + plan.duration).await;
    let (generator, nodes) = sample.cores_since()?;
    let mut resident_bytes = 0;
    for pid in cluster.pids() {
        resident_bytes += process_tree_usage(pid)?.resident_bytes;
    }
    let drain_start = Instant::now();
    let joined = async {
        while let Some(joined) = senders.join_next().await {
            joined.context("sender task failed")??;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(DRAIN_TIMEOUT, joined)
        .await
        .context("timed out waiting for message confirmations")??;
    wait_for_delivery(&stats, &mut consumers.tasks, drain_start).await?;
    let Consumers { tasks, connections } = consumers;
    cluster.stop_consumers(connections).await?;
    drop(tasks);
    let emptied = async {
        while cluster.stored_messages(plan.mailboxes).await? > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    with_timeout("all mailboxes to be empty", emptied).await?;
    let count = |count: &std::sync::atomic::AtomicU64| count.load(Ordering::Relaxed);
    let seconds = plan.duration.as_secs_f64();
    Ok(LoadResult {
        name: plan.name(),
        fixed_rate: matches!(plan.mode, LoadMode::OpenLoop(_)),
        accepted_per_second: count(&stats.accepted_measured) as f64 / seconds,
        delivered_per_second: count(&stats.delivered_measured) as f64 / seconds,
        rejected: count(&stats.rejected),
        out_of_order: count(&stats.out_of_order),
        deliver: stats.delivery_latency.summary(),
        generator_cores: generator,
        nodes_cores: nodes,
        resident_bytes,
    })
}

/// Spawns the sender tasks. Each task ends when all of its messages have a response.
fn spawn_senders<P: Publisher>(
    plan: LoadPlan,
    publishers: Vec<P>,
    stats: &Arc<LoadStats>,
) -> Result<JoinSet<Result<()>>> {
    let senders = publishers.len() as u32;
    let filler: [u8; MESSAGE_BYTES] = rand::random();
    let mut tasks = JoinSet::new();
    let mut queues = Vec::new();
    for (number, publisher) in (0..).zip(publishers) {
        let stats = stats.clone();
        let mailboxes = plan.mailboxes;
        let sender = LoadSender { number, senders, publisher, stats, mailboxes, filler };
        match plan.mode {
            LoadMode::ClosedLoop(in_flight) => {
                // Divide the messages in flight among the senders. If there is a remainder, the
                // first senders each take one more message.
                let window = in_flight / senders + u32::from(number < in_flight % senders);
                tasks.spawn(sender.run_closed_loop(window));
            }
            LoadMode::OpenLoop(_) => {
                let (queue, scheduled) = mpsc::channel(SEND_QUEUE_CAPACITY);
                queues.push(queue);
                tasks.spawn(sender.run_open_loop(scheduled));
            }
        }
    }
    if let LoadMode::OpenLoop(rate) = plan.mode {
        let stats = stats.clone();
        tasks.spawn_blocking(move || pace(rate, &stats, &queues));
    }
    Ok(tasks)
}

/// Waits until every accepted message has been delivered and acknowledged.
async fn wait_for_delivery(
    stats: &LoadStats,
    consumers: &mut JoinSet<Result<()>>,
    start: Instant,
) -> Result<()> {
    let outstanding = || {
        let accepted = stats.accepted.load(Ordering::Relaxed);
        accepted.saturating_sub(stats.acknowledged.load(Ordering::Relaxed))
    };
    while outstanding() > 0 {
        if let Some(joined) = consumers.try_join_next() {
            joined.context("consumer task failed")??;
        }
        if start.elapsed() > DRAIN_TIMEOUT {
            bail!("{} accepted messages were not delivered and acknowledged", outstanding());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// CPU usage of the generator and the nodes at the start of the measurement window.
struct CpuSample {
    sampled_at: Instant,
    generator: ResourceUsage,
    nodes: Vec<(u32, ResourceUsage)>,
}

impl CpuSample {
    fn now(pids: Vec<u32>) -> Result<Self> {
        let nodes = pids.into_iter().map(|pid| Ok((pid, process_tree_usage(pid)?)));
        let nodes = nodes.collect::<Result<_>>()?;
        Ok(Self { sampled_at: Instant::now(), generator: own_usage()?, nodes })
    }

    /// Returns the average CPU cores used since this sample by the generator and by all nodes
    /// together.
    fn cores_since(&self) -> Result<(f64, f64)> {
        let seconds = self.sampled_at.elapsed().as_secs_f64();
        let cores = |before: ResourceUsage, now: ResourceUsage| {
            now.cpu.saturating_sub(before.cpu).as_secs_f64() / seconds
        };
        let generator = cores(self.generator, own_usage()?);
        let mut nodes = 0.0;
        for (pid, before) in &self.nodes {
            nodes += cores(*before, process_tree_usage(*pid)?);
        }
        Ok((generator, nodes))
    }
}

/// Returns the resource usage of this process, excluding the servers that run as its children.
fn own_usage() -> Result<ResourceUsage> {
    crate::resource_usage::process_usage(std::process::id())
}

struct LoadSender<P> {
    number: u32,
    senders: u32,
    publisher: P,
    stats: Arc<LoadStats>,
    mailboxes: u32,
    filler: [u8; MESSAGE_BYTES],
}

impl<P: Publisher> LoadSender<P> {
    async fn run_closed_loop(self, window: u32) -> Result<()> {
        let numbers = (u64::from(self.number)..).step_by(self.senders as usize);
        let mut responses = FuturesUnordered::new();
        for (sent, number) in (0..).zip(numbers) {
            // When `window` messages are in flight, wait for a response before sending the next
            // message.
            if sent >= window {
                let Some(response) = responses.next().await else { break };
                self.stats.record_response(response?);
                if self.stats.started_at().elapsed() >= self.stats.measure_until {
                    break;
                }
            }
            let response = self.send(number, self.stats.started_at().elapsed()).await?;
            responses.push(response);
        }
        self.drain_responses(responses).await
    }

    async fn run_open_loop(self, mut scheduled: mpsc::Receiver<(u64, Duration)>) -> Result<()> {
        let mut responses = FuturesUnordered::new();
        loop {
            tokio::select! {
                // Send due messages before processing responses.
                biased;
                due = scheduled.recv() => match due {
                    Some((number, due)) => {
                        let response = self.send(number, due).await?;
                        responses.push(response);
                    }
                    None => break,
                },
                Some(response) = responses.next() => self.stats.record_response(response?),
            }
        }
        self.drain_responses(responses).await
    }

    /// Waits for all outstanding responses and records them.
    async fn drain_responses(&self, mut responses: FuturesUnordered<ConfirmFuture>) -> Result<()> {
        while let Some(response) = responses.next().await {
            self.stats.record_response(response?);
        }
        Ok(())
    }

    async fn send(&self, seq: u64, sent_at: Duration) -> Result<ConfirmFuture> {
        let mailbox = (seq % u64::from(self.mailboxes)) as u32;
        let header = MessageHeader { run_id: self.stats.run_id, sent_at, seq };
        self.publisher.send(mailbox, header.encode(&self.filler)).await
    }
}

/// Schedules messages at a fixed rate from a dedicated thread. Tokio's 1 ms timer resolution would
/// dominate the measured latency.
fn pace(rate: u32, stats: &LoadStats, queues: &[mpsc::Sender<(u64, Duration)>]) -> Result<()> {
    for number in 0u64.. {
        let due = Duration::from_nanos(number * 1_000_000_000 / u64::from(rate));
        if due >= stats.measure_until {
            break;
        }
        let wait = due.saturating_sub(stats.started_at().elapsed());
        if !wait.is_zero() {
            // If a signal interrupts the wait, one message is sent slightly early, which is
            // harmless.
            let _ = poll(&mut [], Some(&Timespec::try_from(wait)?));
        }
        let queue = &queues[number as usize % queues.len()];
        queue
            .try_send((number, due))
            .context("cannot sustain the target rate: the send queue is full")?;
    }
    Ok(())
}
