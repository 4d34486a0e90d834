//! Calls: pairs of devices, one of which sends the other frames at a steady rate, each over another node. The same goes
//! over a plain TCP forwarder, which says what the machine takes itself.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use rand::Rng as _;
use serde::Serialize;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy},
    net::{TcpListener, TcpStream},
    time::{Instant, MissedTickBehavior, interval_at, timeout},
};

use crate::{
    load::{
        generator::fleet::{REQUEST_TIMEOUT, connect_sockets, random_content, register_devices},
        histogram::{LatencyHistogram, LatencySummary},
        process_stats::ProcessStats,
        target::TargetCluster,
    },
    wire::WsClient,
};

/// How long the last frames may take.
const LATE_FRAME_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// What to measure.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// How many call at a time.
    pub pairs: u32,
    /// Frames a second of each.
    pub rate: u32,
    /// What a frame carries, in bytes.
    pub bytes: usize,
    /// For how long.
    pub duration: Duration,
}

/// Calls over the relay, and beside it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CallsReport {
    /// How many called at a time.
    pub pairs: u32,
    /// Frames a second of each.
    pub rate: u32,
    /// What a frame carried, in bytes.
    pub bytes: usize,
    /// Over the relay.
    pub relay: FrameStats,
    /// What the nodes took of the machine meanwhile.
    pub nodes: Vec<ProcessStats>,
    /// Over the forwarder.
    pub forwarder: FrameStats,
}

/// What became of frames.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct FrameStats {
    /// How many were sent.
    pub sent: u64,
    /// How many never came.
    pub lost: u64,
    /// How many came after a later one.
    pub out_of_order: u64,
    /// How long they took.
    pub latency: LatencySummary,
}

/// The clock of a run, and what was seen.
#[derive(Debug)]
struct Measurement {
    started: Instant,
    params: Params,
    histogram: LatencyHistogram,
}

/// A frame's number in its call, and when it was sent, in microseconds of the run.
type FrameStamp = (u64, u64);

/// Measures both.
///
/// # Errors
/// When a device cannot be registered or connect, or a connection breaks.
pub async fn run(target: &TargetCluster, params: Params) -> Result<CallsReport> {
    let calls = connect_pairs(target, params).await?;
    let baseline = target.usage_snapshot()?;
    let relay = measure_relay(calls, params).await?;
    let (_, nodes) = target.stats_since(&baseline)?;
    let forwarder = measure_forwarder(params).await?;
    let Params { pairs, rate, bytes, .. } = params;
    Ok(CallsReport { pairs, rate, bytes, relay, nodes, forwarder })
}

/// The two ends of a call, and the id of who is called.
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
            let field = |name| parse_u64_field(&text, name).context("a frame that was not sent so");
            Ok((field("\"number\":")?, field("\"at\":")?))
        });
        tokio::try_join!(send, receive).map(|((), out_of_order)| out_of_order)
    });
    run.finish(try_join_all(calls).await?)
}

/// A whole number of a JSON object that has it once.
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
            let number =
                |at: usize| u64::from_le_bytes(*received[at..].first_chunk().expect("as long"));
            Ok((number(0), number(8)))
        });
        tokio::try_join!(send, receive).map(|((), out_of_order)| out_of_order)
    });
    run.finish(try_join_all(calls).await?)
}

/// Forwards connections from a thread of its own, as another process would. Answers where it listens; it lives as long as
/// this process.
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

    /// Sends the frames of a call, each at its time.
    async fn send_frames(&self, mut send: impl AsyncFnMut(FrameStamp) -> Result<()>) -> Result<()> {
        let period = Duration::from_secs(1) / self.params.rate;
        // They did not all begin at once.
        let first = Instant::now() + period.mul_f64(rand::rng().random());
        let mut ticker = interval_at(first, period);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Burst);
        for number in 0..self.frames_per_call() {
            ticker.tick().await;
            send((number, self.elapsed_micros())).await?;
        }
        Ok(())
    }

    /// Takes what comes of a call until all was heard, or nothing comes any more. Answers how many frames came late.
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
        ensure!(latency.count <= sent, "more frames came than were sent");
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
