//! Mosaic benchmark. It compares record submissions with messages of the same size, and query
//! latency on a large and a small data set.

use std::{cell::Cell, net::Ipv4Addr, ops::Range, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::{FutureExt as _, future::try_join_all};
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, RecordDraft, ResultCode, SecretKey, Timestamp,
};
use serde::Serialize;
use tokio::time::{Instant, timeout};

use super::closed_loop;
use crate::{
    histogram::{LatencyHistogram, LatencySummary},
    load::{
        target::{ClusterSpec, TargetCluster},
        traffic::{ClientTransport, DEFAULT_SENDERS, REQUEST_TIMEOUT, TrafficConfig},
    },
    wire::{ClientEndpoint, DialOptions, mosaic::MosaicClient},
};

/// The size of a record, and of the messages that it is compared with, in bytes.
const RECORD_BYTES: usize = 256;
/// The size of a Mosaic record without its payload, in bytes.
const RECORD_OVERHEAD_BYTES: usize = 216;
/// The number of records in the small data set.
const BASELINE_RECORDS: u64 = 1_000;
/// The number of Mosaic records that are submitted in one timed round. The records are signed
/// before the timing starts.
const RECORDS_PER_ROUND: u64 = 100_000;
/// The number of records that each query requests.
const QUERY_LIMIT: u16 = 50;

/// The parameters of the Mosaic records benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The number of concurrent record submissions. The comparison benchmark sends the same number
    /// of messages concurrently.
    pub in_flight: u32,
    /// The number of records in the large data set.
    pub records: u64,
    /// The duration of each measurement of message throughput, and of the measurement of query
    /// latency.
    pub duration: Duration,
    /// The time to wait before measuring queries, so that the nodes have written the records to
    /// disk.
    pub settle_delay: Duration,
}

/// The throughput of messages and records with the same clients and concurrency, each on a new
/// cluster.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct RateComparison {
    /// Messages accepted per second, while recipients read and acknowledge them immediately.
    pub messages_per_second: f64,
    /// Mosaic records accepted per second, measured over at most 100,000 records. Each client
    /// submits records as a different author.
    pub records_per_second: f64,
    /// The record rate divided by the message rate.
    pub rate_ratio: f64,
}

/// The results of the Mosaic records benchmark.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RecordsReport {
    /// The throughput of messages and of Mosaic records with 12 clients. Each client sends several
    /// requests without waiting for responses, as in the `load closed` command.
    pub pipelined: RateComparison,
    /// The throughput of messages and of Mosaic records with many clients. Each client waits for a
    /// response before it sends its next request.
    pub sequential: RateComparison,
    /// The Mosaic records accepted per second while the data set grows, with one value per 100,000
    /// records. Each client waits for a response before it submits its next record.
    pub records_per_second: Vec<f64>,
    /// The latency of a query for one author's latest 50 records, in a data set of 1,000.
    pub query_small_set: LatencySummary,
    /// The latency of a query for one author's latest 50 records, in the large data set.
    pub query_large_set: LatencySummary,
    /// The median query latency in the large data set divided by that in the small one.
    pub latency_ratio: f64,
}

/// Runs the Mosaic records benchmark. Queries alternate between a cluster with few records and one
/// with many.
///
/// # Errors
/// Returns an error if a record or message is rejected, or if a query returns the wrong number of
/// records.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<RecordsReport> {
    let Params { in_flight, records, duration, settle_delay } = params;
    ensure!(
        records >= u64::from(in_flight) * u64::from(QUERY_LIMIT),
        "too few records: each author needs at least {QUERY_LIMIT}"
    );
    let pipelined = compare_rates(spec, params, DEFAULT_SENDERS.min(in_flight)).await?;
    let sequential = compare_rates(spec, params, in_flight).await?;
    let large_cluster = start_mosaic_cluster(spec).await?;
    let mut records_per_second = Vec::new();
    for first in (0..records).step_by(RECORDS_PER_ROUND as usize) {
        let end = records.min(first + RECORDS_PER_ROUND);
        records_per_second
            .push(publish(large_cluster.endpoints(), (in_flight, in_flight), first..end).await?);
        eprintln!("submitted {end} of {records} records");
    }
    let small_cluster = start_mosaic_cluster(spec).await?;
    publish(
        small_cluster.endpoints(),
        (in_flight.min(10), in_flight),
        0..BASELINE_RECORDS.min(records),
    )
    .await?;
    tokio::time::sleep(settle_delay).await;
    let (histogram, deadline) =
        ([LatencyHistogram::default(), LatencyHistogram::default()], Instant::now() + duration);
    while Instant::now() < deadline {
        for (target, histogram) in [&small_cluster, &large_cluster].into_iter().zip(&histogram) {
            for endpoint in target.endpoints() {
                timeout(REQUEST_TIMEOUT, measure_queries(endpoint, in_flight.min(10), histogram))
                    .await??;
            }
        }
    }
    let [query_small_set, query_large_set] = histogram.map(|histogram| histogram.summary());
    Ok(RecordsReport {
        pipelined,
        sequential,
        records_per_second,
        query_small_set,
        query_large_set,
        latency_ratio: query_large_set.p50_ms / query_small_set.p50_ms,
    })
}

async fn start_mosaic_cluster(spec: &ClusterSpec) -> Result<TargetCluster> {
    let mut options = spec.to_options("records");
    options.settings.push(("HELIOGRAPH_MOSAIC__LISTEN".to_owned(), "127.0.0.1:0".to_owned()));
    TargetCluster::start_with_options(options).await
}

async fn compare_rates(spec: &ClusterSpec, params: Params, senders: u32) -> Result<RateComparison> {
    let Params { in_flight, records, duration, .. } = params;
    let (mailboxes, content_bytes) = (in_flight, RECORD_BYTES);
    let traffic = TrafficConfig {
        transport: ClientTransport::Ws,
        mailboxes,
        content_bytes,
        warm_up: duration / 4,
        duration,
    };
    let messages = closed_loop::Params { in_flight, senders, traffic };
    let messages = closed_loop::run(&TargetCluster::start(spec).await?, messages).await?;
    let target = start_mosaic_cluster(spec).await?;
    let records_per_second =
        publish(target.endpoints(), (senders, in_flight), 0..records.min(RECORDS_PER_ROUND))
            .await?;
    Ok(RateComparison {
        messages_per_second: messages.accepted_per_second,
        records_per_second,
        rate_ratio: records_per_second / messages.accepted_per_second,
    })
}

pub(super) fn author_key(number: u32) -> SecretKey {
    SecretKey::new(&std::array::from_fn(|index| number.to_le_bytes()[index % 4]))
}

/// Connects a Mosaic client. Each client uses a different source IP address, because nodes limit
/// record submissions per address.
async fn connect(endpoint: &ClientEndpoint, number: u32) -> Result<MosaicClient> {
    let source = Ipv4Addr::from(u32::from(Ipv4Addr::new(127, 40, 0, 1)) + number);
    let dial =
        DialOptions { source: Some(source.into()), ..endpoint.dial_options(REQUEST_TIMEOUT) };
    timeout(REQUEST_TIMEOUT, MosaicClient::connect(dial)).await?
}

/// Publishes the Mosaic records with the given numbers. At all times, `in_flight` submissions of
/// all authors together are waiting for a response.
///
/// Returns the number of records accepted per second. The measurement ends when the first author
/// finishes, because fewer submissions run concurrently after that.
async fn publish(
    endpoints: &[ClientEndpoint],
    (authors, in_flight): (u32, u32),
    numbers: Range<u64>,
) -> Result<f64> {
    let (accepted, mut tasks) = (Cell::new(0), Vec::new());
    for (author_index, endpoint) in (0..authors).zip(endpoints.iter().cycle()) {
        let key = author_key(author_index);
        let sign = |number: u64| {
            let draft = RecordDraft {
                kind: Kind::MICROBLOG_ROOT,
                nonce: rand::random(),
                author: key.public_key(),
                timestamp: Timestamp(number),
                is_from_author: false,
                tags: &[],
                payload: &[b'x'; RECORD_BYTES - RECORD_OVERHEAD_BYTES],
            };
            draft.sign(&key).map(|record| MosaicMessage::Submission(record.bytes().clone()))
        };
        let numbers = numbers.clone().skip(author_index as usize).step_by(authors as usize);
        let submissions = numbers.map(sign).collect::<Result<Vec<_>, _>>()?;
        // Divide the concurrent submissions among the authors. If there is a remainder, each of the
        // first authors gets one extra submission.
        let window = in_flight / authors + u32::from(author_index < in_flight % authors);
        tasks.push(submit(
            connect(endpoint, author_index).await?,
            submissions,
            window as usize,
            &accepted,
        ));
    }
    let started = Instant::now();
    let done = try_join_all(tasks).await?;
    let (finished_at, count) = done.into_iter().min().context("at least one author is required")?;
    Ok(count as f64 / (finished_at - started).as_secs_f64())
}

/// Submits Mosaic records, and keeps `window` submissions waiting for a response at all times. Like
/// the message benchmark, this function reads all available responses before it sends the next
/// batch.
///
/// Returns the time at which the last response arrived, and the value of the shared `accepted`
/// counter at that time.
async fn submit(
    mut client: MosaicClient,
    submissions: Vec<MosaicMessage>,
    window: usize,
    accepted: &Cell<u64>,
) -> Result<(Instant, u64)> {
    let (mut sent, mut acked) = (0, 0);
    while acked < submissions.len() {
        let end = submissions.len().min(acked + window);
        client.send_all(&submissions[sent..end]).await?;
        sent = end;
        let first = timeout(REQUEST_TIMEOUT, client.recv())
            .await
            .context("timed out waiting for a submission result")?;
        let mut response = Some(first);
        while let Some(message) = response {
            match message? {
                MosaicMessage::SubmissionResult(ResultCode::ACCEPTED, _) => acked += 1,
                other => bail!(
                    "record was not accepted: {other:?} (nodes reject records once their disk \
                     is 60% full)"
                ),
            }
            accepted.set(accepted.get() + 1);
            response = if acked < sent { client.recv().now_or_never() } else { None };
        }
    }
    Ok((Instant::now(), accepted.get()))
}

/// Queries the latest records of each of the first `authors` authors, and records the latencies.
async fn measure_queries(
    endpoint: &ClientEndpoint,
    authors: u32,
    histogram: &LatencyHistogram,
) -> Result<()> {
    let mut client = connect(endpoint, 0).await?;
    for number in 0..authors {
        let filter = Filter::new(&[FilterElement::Authors(vec![author_key(number).public_key()])])?;
        let (started, mut count) = (Instant::now(), 0);
        client.send(&MosaicMessage::Query([0; 2], QUERY_LIMIT, filter)).await?;
        while let MosaicMessage::Record(..) = client.recv().await? {
            count += 1;
        }
        histogram.record(started.elapsed());
        ensure!(count == QUERY_LIMIT, "a query returned the wrong number of records: {count}");
    }
    Ok(())
}
