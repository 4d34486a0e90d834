//! Records of Mosaic: submissions beside messages of the same size, and a query among many records beside the same among
//! few.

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
    load::{
        generator::{
            fleet::REQUEST_TIMEOUT,
            traffic::{ClientTransport, TrafficConfig},
        },
        histogram::{LatencyHistogram, LatencySummary},
        target::{ClusterSpec, TargetCluster},
    },
    wire::{ClientEndpoint, DialOptions, mosaic::MosaicClient},
};

/// Of a record, and of a message's content.
const RECORD_BYTES: usize = 256;
/// What a record has beside its payload.
const RECORD_OVERHEAD_BYTES: usize = 216;
/// Records that are few.
const BASELINE_RECORDS: u64 = 1_000;
/// Records that are signed ahead, while nothing is measured.
const RECORDS_PER_ROUND: u64 = 100_000;
/// What a query asks for.
const QUERY_LIMIT: u16 = 50;

/// What to measure.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// Submissions at once; and as many messages.
    pub in_flight: u32,
    /// How many records there are in the end.
    pub records: u64,
    /// For how long messages are sent, and queries asked.
    pub duration: Duration,
    /// How long the nodes are left alone before that: until their rows are on disk.
    pub settle_delay: Duration,
}

/// Messages and records from the same number of clients with as many in flight, on a fresh cluster each.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct RateComparison {
    /// Accepted a second; they are read and acknowledged at once.
    pub messages_per_second: f64,
    /// Accepted a second, of 100,000. Each client is an author.
    pub records_per_second: f64,
    /// The one against the other.
    pub rate_ratio: f64,
}

/// What came of it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RecordsReport {
    /// From twelve clients who share what is in flight, as in `load closed`.
    pub pipelined: RateComparison,
    /// From as many clients as are in flight, of whom each waits for its answer.
    pub one_by_one: RateComparison,
    /// Records accepted a second in each round of 100,000, one by one, while they become many.
    pub records_per_second: Vec<f64>,
    /// Until one author's latest 50 had come, among 1,000 records …
    pub among_few: LatencySummary,
    /// … and among all.
    pub among_many: LatencySummary,
    /// The medians against each other.
    pub times_as_long: f64,
}

/// Measures it on two clusters of its own, which are asked in turns.
///
/// # Errors
/// When something is not accepted, or a query finds something else than it should.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<RecordsReport> {
    let Params { in_flight, records, duration, settle_delay } = params;
    ensure!(
        records >= u64::from(in_flight) * u64::from(QUERY_LIMIT),
        "too few for {QUERY_LIMIT} an author"
    );
    let pipelined =
        compare_rates(spec, params, closed_loop::DEFAULT_SENDERS.min(in_flight)).await?;
    let one_by_one = compare_rates(spec, params, in_flight).await?;
    let large_cluster = start_mosaic_cluster(spec).await?;
    let mut records_per_second = Vec::new();
    for first in (0..records).step_by(RECORDS_PER_ROUND as usize) {
        let end = records.min(first + RECORDS_PER_ROUND);
        records_per_second
            .push(publish(large_cluster.endpoints(), (in_flight, in_flight), first..end).await?);
        eprintln!("{end} of {records} records");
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
    let [among_few, among_many] = histogram.map(|histogram| histogram.summary());
    Ok(RecordsReport {
        pipelined,
        one_by_one,
        records_per_second,
        among_few,
        among_many,
        times_as_long: among_many.p50_ms / among_few.p50_ms,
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

fn author_key(number: u32) -> SecretKey {
    SecretKey::new(&std::array::from_fn(|index| number.to_le_bytes()[index % 4]))
}

/// From an address of its own: one may submit little.
async fn connect(endpoint: &ClientEndpoint, number: u32) -> Result<MosaicClient> {
    let source = Ipv4Addr::from(u32::from(Ipv4Addr::new(127, 40, 0, 1)) + number);
    let dial =
        DialOptions { source: Some(source.into()), ..endpoint.dial_options(REQUEST_TIMEOUT) };
    timeout(REQUEST_TIMEOUT, MosaicClient::connect(dial)).await?
}

/// Publishes the records of these numbers, by authors who share what is in flight. Answers how many a second until the first of
/// them was done: from then on fewer are in flight.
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
        // The remainder goes to the first ones.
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
    let (finished_at, count) = done.into_iter().min().context("there is no author")?;
    Ok(count as f64 / (finished_at - started).as_secs_f64())
}

/// Keeps `window` in flight. As with messages, all answers that have come are taken before the next ones are said, together.
/// Answers when it was done, and how many of all authors were `accepted` then.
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
        let first =
            timeout(REQUEST_TIMEOUT, client.recv()).await.context("a record is not answered")?;
        let mut response = Some(first);
        while let Some(message) = response {
            match message? {
                MosaicMessage::SubmissionResult(ResultCode::ACCEPTED, _) => acked += 1,
                other => bail!("{other:?}; nodes take no records on a disk that is 60 % full"),
            }
            accepted.set(accepted.get() + 1);
            response = if acked < sent { client.recv().now_or_never() } else { None };
        }
    }
    Ok((Instant::now(), accepted.get()))
}

/// Asks for the latest records of each of so many authors.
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
        ensure!(count == QUERY_LIMIT, "a query found {count} records");
    }
    Ok(())
}
