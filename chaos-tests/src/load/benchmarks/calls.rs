//! Measures the latency of live frames in calls.
//!
//! In each pair of devices, one sends frames at a fixed rate to the other, which is connected to a
//! different node. The same traffic through a plain TCP forwarder gives the machine's baseline
//! latency.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use rand::RngExt as _;
use serde::Serialize;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy},
    net::{TcpListener, TcpStream},
    time::{Instant, MissedTickBehavior, interval_at, timeout},
};

use crate::{
    histogram::{LatencyHistogram, LatencySummary},
    load::{
        process_stats::ProcessStats,
        target::TargetCluster,
        traffic::{REQUEST_TIMEOUT, SETUP_CONCURRENCY},
    },
    wire::{AckMode, Device, DialOptions, WsClient, registration::register_devices},
    workload::random_content,
};

/// The extra time to wait for the last audio frames of a simulated call before they count as lost.
const LATE_FRAME_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The parameters of the calls benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The number of concurrent calls.
    pub pairs: u32,
    /// Frames per second in each call.
    pub rate: u32,
    /// The payload size of a frame, in bytes.
    pub bytes: usize,
    /// The duration of the calls.
    pub duration: Duration,
}

/// The results of the calls benchmark, for the relay and for the TCP forwarder.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CallsReport {
    /// The number of concurrent calls.
    pub pairs: u32,
    /// Frames per second in each call.
    pub rate: u32,
    /// The payload size of a frame, in bytes.
    pub bytes: usize,
    /// Frame statistics through the relay.
    pub relay: FrameStats,
    /// The resource usage of each node during the calls.
    pub nodes: Vec<ProcessStats>,
    /// Frame statistics through the plain TCP forwarder.
    pub forwarder: FrameStats,
}

/// Statistics on the loss, reordering and latency of audio frames in a set of simulated calls.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct FrameStats {
    /// The number of frames sent.
    pub sent: u64,
    /// The number of frames that never arrived.
    pub lost: u64,
    /// The number of frames that arrived out of order, which means after a frame that was sent
    /// later.
    pub out_of_order: u64,
    /// The one-way latency of the frames.
    pub latency: LatencySummary,
}

/// The state of one measurement of simulated calls: its start time, its parameters and the frame
/// latencies so far.
#[derive(Debug)]
struct Measurement {
    started: Instant,
    params: Params,
    histogram: LatencyHistogram,
}

/// A frame's number within its call, and its send time in microseconds since the measurement
/// started.
type FrameStamp = (u64, u64);

/// Measures calls through the relay and then through the TCP forwarder.
///
/// # Errors
/// Returns an error if a device cannot register or connect, or if a connection fails.
pub async fn run(target: &TargetCluster, params: Params) -> Result<CallsReport> {
    let calls = connect_pairs(target, params).await?;
    let baseline = target.usage_snapshot()?;
    let relay = measure_relay(calls, params).await?;
    let (_, nodes) = target.stats_since(&baseline)?;
    let forwarder = measure_forwarder(params).await?;
    let Params { pairs, rate, bytes, .. } = params;
    Ok(CallsReport { pairs, rate, bytes, relay, nodes, forwarder })
}

/// The caller's socket, the callee's socket and the callee's device id.
type CallPair = (WsClient, WsClient, String);

async fn connect_pairs(target: &TargetCluster, params: Params) -> Result<Vec<CallPair>> {
    let endpoints = target.endpoints();
    let dial_options =
        |number: usize| endpoints[number % endpoints.len()].dial_options(REQUEST_TIMEOUT);
    let callers = register_devices(endpoints, "caller", params.pairs).await?;
    let callees = register_devices(endpoints, "called", params.pairs).await?;
    let ids: Vec<_> = callees.iter().map(|device| device.id.clone()).collect();
    let dials =
        callers.into_iter().enumerate().map(|(number, device)| (dial_options(number), device));
    let callers = connect_sockets(dials.collect()).await?;
    let dials =
        callees.into_iter().enumerate().map(|(number, device)| (dial_options(number + 1), device));
    let callees = connect_sockets(dials.collect()).await?;
    Ok(callers.into_iter().zip(callees).zip(ids).map(|((from, to), id)| (from, to, id)).collect())
}

/// Opens a WebSocket for each device, concurrently.
async fn connect_sockets(dials: Vec<(DialOptions, Device)>) -> Result<Vec<WsClient>> {
    stream::iter(dials)
        .map(|(dial, device)| async move {
            WsClient::connect(dial, &device.api_key, AckMode::Explicit).await
        })
        .buffered(SETUP_CONCURRENCY)
        .try_collect()
        .await
        .context("cannot connect a device")
}

async fn measure_relay(calls: Vec<CallPair>, params: Params) -> Result<FrameStats> {
    let (run, data) = (&Measurement::start(params), &random_content(params.bytes));
    let calls = calls.into_iter().map(|(from, to, id)| async move {
        let ((mut writer, _caller_reader), (_callee_writer, mut reader)) = (from.split(), to.split());
        let send = run.send_frames(async |(number, sent_micros)| {
            let frame = format!(
                r#"{{"type":"audio_stream","recipient_id":"{id}","number":{number},"at":{sent_micros},"data":"{data}"}}"#
            );
            writer.feed_text(frame).await?;
            Ok(writer.flush().await?)
        });
        let receive = run.receive_frames(async || {
            let text = reader.next_text().await?;
            let field = |name| parse_u64_field(&text, name).context("the received frame has no number or timestamp");
            Ok((field("\"number\":")?, field("\"at\":")?))
        });
        tokio::try_join!(send, receive).map(|((), out_of_order)| out_of_order)
    });
    run.finish(try_join_all(calls).await?)
}

/// Parses the unsigned integer that follows `name`, which must occur only once in the JSON text.
fn parse_u64_field(text: &str, name: &str) -> Option<u64> {
    let (_, rest) = text.split_once(name)?;
    let end = rest.find(|c: char| !c.is_ascii_digit())?;
    rest[..end].parse().ok()
}

async fn measure_forwarder(params: Params) -> Result<FrameStats> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let forwarder = spawn_forwarder(listener.local_addr()?)?;
    let bytes = random_content(params.bytes).len().max(16);
    let mut pairs = Vec::new();
    for _ in 0..params.pairs {
        let from = TcpStream::connect(forwarder).await?;
        from.set_nodelay(true)?;
        pairs.push((from, timeout(REQUEST_TIMEOUT, listener.accept()).await??.0));
    }
    let run = &Measurement::start(params);
    let calls = pairs.into_iter().map(|(mut from, mut to)| async move {
        let (mut frame, mut received) = (vec![0; bytes], vec![0; bytes]);
        let send = run.send_frames(async |(number, at)| {
            frame[..8].copy_from_slice(&number.to_le_bytes());
            frame[8..16].copy_from_slice(&at.to_le_bytes());
            Ok(from.write_all(&frame).await?)
        });
        let receive = run.receive_frames(async || {
            to.read_exact(&mut received).await?;
            let number = |at: usize| {
                u64::from_le_bytes(
                    *received[at..].first_chunk().expect("a frame is at least 16 bytes long"),
                )
            };
            Ok((number(0), number(8)))
        });
        tokio::try_join!(send, receive).map(|((), out_of_order)| out_of_order)
    });
    run.finish(try_join_all(calls).await?)
}

/// Starts a TCP forwarder and returns its address. The forwarder has its own thread, so that it
/// behaves like a separate process. It runs until this process exits.
fn spawn_forwarder(upstream_addr: SocketAddr) -> Result<SocketAddr> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::spawn(move || {
        runtime.block_on(async move {
            let listener = TcpListener::from_std(listener)?;
            while let Ok((mut inbound, _)) = listener.accept().await {
                let mut outbound = TcpStream::connect(upstream_addr).await?;
                outbound.set_nodelay(true)?;
                tokio::spawn(async move { copy(&mut inbound, &mut outbound).await });
            }
            Ok::<_, std::io::Error>(())
        })
    });
    Ok(address)
}

impl Measurement {
    fn start(params: Params) -> Self {
        Self { started: Instant::now(), params, histogram: LatencyHistogram::default() }
    }

    fn elapsed_micros(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn frames_per_call(&self) -> u64 {
        self.params.duration.as_secs() * u64::from(self.params.rate)
    }

    /// Sends the frames of one call at the configured rate.
    async fn send_frames(&self, mut send: impl AsyncFnMut(FrameStamp) -> Result<()>) -> Result<()> {
        let period = Duration::from_secs(1) / self.params.rate;
        // Start each call after a random delay, so that the calls do not all send their frames at
        // the same moment.
        let first = Instant::now() + period.mul_f64(rand::rng().random());
        let mut ticker = interval_at(first, period);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Burst);
        for number in 0..self.frames_per_call() {
            ticker.tick().await;
            send((number, self.elapsed_micros())).await?;
        }
        Ok(())
    }

    /// Receives the frames of one call until all have arrived or a timeout expires. Returns the
    /// number of out-of-order frames.
    async fn receive_frames(
        &self,
        mut next: impl AsyncFnMut() -> Result<FrameStamp>,
    ) -> Result<u64> {
        let (mut last, mut out_of_order) = (None, 0);
        for _ in 0..self.frames_per_call() {
            let Ok(frame) = timeout(
                self.params.duration.min(LATE_FRAME_GRACE_PERIOD) + LATE_FRAME_GRACE_PERIOD,
                next(),
            )
            .await
            else {
                break;
            };
            let (number, sent_micros) = frame?;
            self.histogram
                .record(Duration::from_micros(self.elapsed_micros().saturating_sub(sent_micros)));
            out_of_order += u64::from(last.is_some_and(|last| number < last));
            last = last.max(Some(number));
        }
        Ok(out_of_order)
    }

    fn finish(&self, out_of_order: Vec<u64>) -> Result<FrameStats> {
        let (sent, latency) =
            (self.frames_per_call() * u64::from(self.params.pairs), self.histogram.summary());
        ensure!(latency.count <= sent, "received more frames than were sent");
        let out_of_order = out_of_order.iter().sum();
        Ok(FrameStats { sent, lost: sent - latency.count, out_of_order, latency })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_frame_fields_are_parsed() {
        let text = r#"{"at":7,"number":12,"type":"audio_stream"}"#;
        assert_eq!(
            (parse_u64_field(text, "\"number\":"), parse_u64_field(text, "\"at\":")),
            (Some(12), Some(7))
        );
        assert_eq!(parse_u64_field(text, "\"type\":"), None);
    }

    #[tokio::test]
    async fn forwarder_delivers_all_frames_in_order() {
        let duration = Duration::from_secs(1);
        let stats =
            measure_forwarder(Params { pairs: 3, rate: 20, bytes: 200, duration }).await.unwrap();
        assert_eq!((stats.sent, stats.lost, stats.out_of_order), (60, 0, 0));
    }
}
