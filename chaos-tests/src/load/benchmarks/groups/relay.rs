//! Measures the latency and the relay's cost of the messages of one group.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use heliograph_group::GroupInfo;
use serde::Serialize;
use serde_json::json;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    cluster::admin_client,
    histogram::{LatencyHistogram, LatencySummary},
    load::{
        cost::{MessageCost, MetricsSnapshot},
        target::TargetCluster,
    },
    wire::{AckMode, RestClient, ServerFrame, WsClient},
    workload::{ClientOptions, GroupDevice},
};

const TIMEOUT: Duration = ClientOptions::BENCHMARK.request_timeout;
/// The pause before a measurement, in which the nodes complete earlier work.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The latency and the relay's cost of one kind of traffic.
#[derive(Clone, Debug, Serialize)]
pub struct RelayCost {
    /// The time from a send until the relay accepted the message.
    pub accept: LatencySummary,
    /// Messages accepted per second.
    pub accepted_per_second: f64,
    /// The CPU time of all nodes per message, in milliseconds.
    pub cpu_ms_per_message: f64,
    /// The disk space that one replica of a message needs, as the relay charges it to the sender.
    pub stored_bytes_per_message: f64,
    /// The other work of all nodes per message, including notices and reads.
    pub per_message: MessageCost,
}

/// The traffic of one group.
pub(super) struct Traffic<'a> {
    pub(super) target: &'a TargetCluster,
    pub(super) devices: &'a [GroupDevice],
    pub(super) group: GroupInfo,
    /// The position of the group's latest commit.
    pub(super) epoch: u64,
    /// The content of each message, in Base64.
    pub(super) content: String,
    pub(super) duration: Duration,
}

/// The position of an entry that a member has read, and the time of the read.
type Read = Result<(u64, Instant)>;

impl Traffic<'_> {
    /// Sends one message at a time, and waits until all other members have read it. Also returns
    /// the latency until each member has read a message, and until all members have read it.
    pub(super) async fn measure_online(
        &self,
    ) -> Result<(RelayCost, LatencySummary, LatencySummary)> {
        let mut rest = self.rest_client(0);
        let start = self.send(&mut rest).await?;
        let (reports, mut reads) = mpsc::channel(self.devices.len());
        let mut members = JoinSet::new();
        let endpoints = self.target.endpoints().iter().cycle();
        for (device, endpoint) in self.devices.iter().zip(endpoints).skip(1) {
            let (dial, key) = (endpoint.dial_options(TIMEOUT), device.api_key.expose());
            let socket = WsClient::connect(dial, key, AckMode::Explicit).await?;
            let (group, reports) = (self.group.id.to_string(), reports.clone());
            members.spawn(async move {
                let result = follow(socket, &group, start - 1, &reports).await;
                // The measurement may already have ended.
                let _result = reports.send(result).await;
            });
        }
        self.wait_for_reads(&mut reads, start).await?;
        let (read, read_by_all) = (LatencyHistogram::default(), LatencyHistogram::default());
        let work = async |accept: &LatencyHistogram, end: Instant| {
            let mut count = 0;
            while count == 0 || Instant::now() < end {
                let started = Instant::now();
                let position = self.send(&mut rest).await?;
                accept.record(started.elapsed());
                let times = self.wait_for_reads(&mut reads, position).await?;
                times.iter().for_each(|at| read.record(*at - started));
                times.last().into_iter().for_each(|at| read_by_all.record(*at - started));
                count += 1;
                // Let the relay finish the acknowledgments, which would delay the next message.
                sleep(started.elapsed()).await;
            }
            Ok(count)
        };
        let cost = self.measure(work).await?;
        members.shutdown().await;
        Ok((cost, read.summary(), read_by_all.summary()))
    }

    /// Keeps `in_flight` messages in flight, from the members in turn, while no member reads.
    pub(super) async fn measure_offline(&self, in_flight: u32) -> Result<RelayCost> {
        // After this message, each member has a notice, which every measured message replaces.
        self.send(&mut self.rest_client(0)).await?;
        let work = async |accept: &LatencyHistogram, end: Instant| {
            let sender = async |number| {
                let (mut rest, mut count) = (self.rest_client(number), 0);
                while count == 0 || Instant::now() < end {
                    let started = Instant::now();
                    self.send(&mut rest).await?;
                    accept.record(started.elapsed());
                    count += 1;
                }
                anyhow::Ok(count)
            };
            let counts = try_join_all((0..in_flight as usize).map(sender)).await?;
            Ok(counts.iter().step_by(self.devices.len()).sum::<u64>())
        };
        self.measure(work).await
    }

    /// Measures `work`, which sends until the given time and records the latency of each send. It
    /// returns the number of messages that the first device has sent.
    async fn measure(
        &self,
        work: impl AsyncFnOnce(&LatencyHistogram, Instant) -> Result<u64>,
    ) -> Result<RelayCost> {
        sleep(SETTLE_TIME).await;
        let stored = self.stored_bytes().await?;
        let metrics = MetricsSnapshot::capture(self.target.endpoints()).await?;
        let (usage, started) = (self.target.usage_snapshot()?, Instant::now());
        let accept = LatencyHistogram::default();
        let own_count = work(&accept, started + self.duration).await?;
        let (seconds, accept) = (started.elapsed().as_secs_f64(), accept.summary());
        let cores: f64 = self.target.stats_since(&usage)?.1.iter().map(|node| node.cores).sum();
        let messages = accept.count as f64;
        let now = MetricsSnapshot::capture(self.target.endpoints()).await?;
        Ok(RelayCost {
            accept,
            accepted_per_second: messages / seconds,
            cpu_ms_per_message: cores * seconds * 1000.0 / messages,
            stored_bytes_per_message: (self.stored_bytes().await? - stored) / own_count as f64,
            per_message: metrics.cost_of(messages, &now),
        })
    }

    /// Returns the disk space that the relay charges to the first device.
    async fn stored_bytes(&self) -> Result<f64> {
        let admin = self.target.current_nodes().first().and_then(|node| node.admin);
        let mut admin = admin_client(admin.context("the node has no admin API")?);
        let path = format!("/admin/v1/devices/by-id/{}", self.devices[0].id.as_str());
        let device = admin.get_raw(&path, TIMEOUT).await?.success()?.parse()?.body;
        device["disk_bytes"].as_f64().context("the device has no `disk_bytes`")
    }

    /// Returns the client of a sender. Senders are spread over the members and the nodes.
    fn rest_client(&self, sender: usize) -> RestClient {
        let (device, nodes) = (&self.devices[sender % self.devices.len()], self.target.endpoints());
        nodes[sender % nodes.len()].rest_client(Some(device.api_key.expose()))
    }

    /// Sends a message, and returns its position.
    async fn send(&self, rest: &mut RestClient) -> Result<u64> {
        let id = format!("{:032x}", rand::random::<u128>());
        let messages = [json!({"id": id, "content": self.content})];
        let body = json!({"epoch": self.epoch, "roster": self.group.roster, "messages": messages});
        let path = format!("/api/v1/groups/{}/messages", self.group.id);
        let response = rest.post_raw(&path, body.to_string(), TIMEOUT).await?.success()?.parse()?;
        response.body["positions"][0].as_u64().context("the response has no position")
    }

    /// Returns the times at which the other members read the entry at `position`, in rising order.
    async fn wait_for_reads(
        &self,
        reads: &mut mpsc::Receiver<Read>,
        position: u64,
    ) -> Result<Vec<Instant>> {
        let mut times = Vec::new();
        for _ in 1..self.devices.len() {
            let read = timeout(TIMEOUT, reads.recv()).await.ok().flatten();
            let (read, at) = read.context("a member did not get a message")??;
            ensure!(read == position, "a member read position {read} instead of {position}");
            times.push(at);
        }
        times.sort();
        Ok(times)
    }
}

/// Reads the log whenever a notice arrives, and reports each new entry. Returns only on an error.
async fn follow(
    mut socket: WsClient,
    group: &str,
    mut after: u64,
    reports: &mpsc::Sender<Read>,
) -> Read {
    loop {
        let ServerFrame::Other(frame) = socket.next().await? else { continue };
        let is_notice = frame["type"] == "group";
        if frame["type"] == "error" {
            bail!("a member got an error: {frame}");
        }
        for entry in frame["entries"].as_array().into_iter().flatten() {
            let position = entry["position"].as_u64().context("an entry has no position")?;
            if position > after {
                after = position;
                reports.send(Ok((position, Instant::now()))).await?;
            }
        }
        if is_notice || frame["more"] == true {
            let read =
                json!({"type": "group_read", "request_id": "r", "group_id": group, "after": after});
            socket.send(&read).await?;
        }
        if is_notice {
            let seqs = [json!({"priority": frame["priority"], "seq": frame["seq"]})];
            socket.send(&json!({"type": "ack", "seqs": seqs})).await?;
        }
    }
}
