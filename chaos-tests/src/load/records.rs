//! Records of Mosaic: submissions beside messages of the same size, and a query among many records beside the same among
//! few.

use std::{cell::Cell, net::Ipv4Addr, ops::Range, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::{FutureExt as _, future::try_join_all};
use heliograph_mosaic_wire::{
    Draft, Element, Filter, Kind, Message, Outcome, SecretKey, Timestamp,
};
use serde::Serialize;
use tokio::time::{Instant, timeout};

use super::{
    closed,
    fleet::DEADLINE,
    target::{Fresh, Target},
    times::{Latency, Times},
    traffic::{Over, Traffic},
};
use crate::wire::{Dial, Door, mosaic::Mosaic};

/// Of a record, and of a message's content.
const BYTES: usize = 256;
/// What a record has beside its payload.
const FRAME_BYTES: usize = 216;
/// Records that are few.
const FEW: u64 = 1_000;
/// Records that are signed ahead, while nothing is measured.
const ROUND: u64 = 100_000;
/// What a query asks for.
const LATEST: u16 = 50;

/// What to measure.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Submissions at once; and as many messages.
    pub in_flight: u32,
    /// How many records there are in the end.
    pub records: u64,
    /// For how long messages are sent, and queries asked.
    pub time: Duration,
    /// How long the nodes are left alone before that: until their rows are on disk.
    pub settle: Duration,
}

/// Messages and records from the same number of clients with as many in flight, on a fresh cluster each.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Rates {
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
    pub pipelined: Rates,
    /// From as many clients as are in flight, of whom each waits for its answer.
    pub one_by_one: Rates,
    /// Records accepted a second in each round of 100,000, one by one, while they become many.
    pub records_per_second: Vec<f64>,
    /// Until one author's latest 50 had come, among 1,000 records …
    pub among_few: Latency,
    /// … and among all.
    pub among_many: Latency,
    /// The medians against each other.
    pub times_as_long: f64,
}

/// Measures it on two clusters of its own, which are asked in turns.
///
/// # Errors
/// When something is not accepted, or a query finds something else than it should.
pub async fn run(fresh: &Fresh, plan: Plan) -> Result<RecordsReport> {
    let Plan { in_flight, records, time, settle } = plan;
    ensure!(records >= u64::from(in_flight) * u64::from(LATEST), "too few for {LATEST} an author");
    let pipelined = rates(fresh, plan, closed::SENDERS.min(in_flight)).await?;
    let one_by_one = rates(fresh, plan, in_flight).await?;
    let many = with_mosaic(fresh).await?;
    let mut records_per_second = Vec::new();
    for first in (0..records).step_by(ROUND as usize) {
        let end = records.min(first + ROUND);
        records_per_second.push(publish(many.doors(), (in_flight, in_flight), first..end).await?);
        eprintln!("{end} of {records} records");
    }
    let few = with_mosaic(fresh).await?;
    publish(few.doors(), (in_flight.min(10), in_flight), 0..FEW.min(records)).await?;
    tokio::time::sleep(settle).await;
    let (times, until) = ([Times::default(), Times::default()], Instant::now() + time);
    while Instant::now() < until {
        for (target, times) in [&few, &many].into_iter().zip(&times) {
            for door in target.doors() {
                timeout(DEADLINE, ask(door, in_flight.min(10), times)).await??;
            }
        }
    }
    let [among_few, among_many] = times.map(|times| times.summary());
    Ok(RecordsReport {
        pipelined,
        one_by_one,
        records_per_second,
        among_few,
        among_many,
        times_as_long: among_many.p50_ms / among_few.p50_ms,
    })
}

async fn with_mosaic(fresh: &Fresh) -> Result<Target> {
    let mut options = fresh.options("records");
    options.settings.push(("HELIOGRAPH_MOSAIC__LISTEN".to_owned(), "127.0.0.1:0".to_owned()));
    Target::start(options).await
}

async fn rates(fresh: &Fresh, plan: Plan, senders: u32) -> Result<Rates> {
    let Plan { in_flight, records, time, .. } = plan;
    let (mailboxes, content_bytes) = (in_flight, BYTES);
    let traffic = Traffic { over: Over::Ws, mailboxes, content_bytes, warm_up: time / 4, time };
    let messages = closed::Plan { in_flight, senders, traffic };
    let messages = closed::run(&Target::fresh(fresh).await?, messages).await?;
    let target = with_mosaic(fresh).await?;
    let records_per_second =
        publish(target.doors(), (senders, in_flight), 0..records.min(ROUND)).await?;
    Ok(Rates {
        messages_per_second: messages.accepted_per_second,
        records_per_second,
        rate_ratio: records_per_second / messages.accepted_per_second,
    })
}

fn author(number: u32) -> SecretKey {
    SecretKey::new(&std::array::from_fn(|at| number.to_le_bytes()[at % 4]))
}

/// From an address of its own: one may submit little.
async fn connect(door: &Door, number: u32) -> Result<Mosaic> {
    let source = Ipv4Addr::from(u32::from(Ipv4Addr::new(127, 40, 0, 1)) + number);
    let dial = Dial { source: Some(source.into()), ..door.dial(DEADLINE) };
    timeout(DEADLINE, Mosaic::open(dial)).await?
}

/// Publishes the records of these numbers, by authors who share what is in flight. Answers how many a second until the first of
/// them was done: from then on fewer are in flight.
async fn publish(
    doors: &[Door],
    (authors, in_flight): (u32, u32),
    numbers: Range<u64>,
) -> Result<f64> {
    let (accepted, mut tasks) = (Cell::new(0), Vec::new());
    for (own, door) in (0..authors).zip(doors.iter().cycle()) {
        let key = author(own);
        let sign = |number: u64| {
            let draft = Draft {
                kind: Kind::MICROBLOG_ROOT,
                nonce: rand::random(),
                author: key.public(),
                timestamp: Timestamp(number),
                is_from_author: false,
                tags: &[],
                payload: &[b'x'; BYTES - FRAME_BYTES],
            };
            draft.sign(&key).map(|record| Message::Submission(record.bytes().clone()))
        };
        let numbers = numbers.clone().skip(own as usize).step_by(authors as usize);
        let submissions = numbers.map(sign).collect::<Result<Vec<_>, _>>()?;
        // The remainder goes to the first ones.
        let window = in_flight / authors + u32::from(own < in_flight % authors);
        tasks.push(submit(connect(door, own).await?, submissions, window as usize, &accepted));
    }
    let began = Instant::now();
    let done = try_join_all(tasks).await?;
    let (at, count) = done.into_iter().min().context("there is no author")?;
    Ok(count as f64 / (at - began).as_secs_f64())
}

/// Keeps `window` in flight. As with messages, all answers that have come are taken before the next ones are said, together.
/// Answers when it was done, and how many of all authors were `accepted` then.
async fn submit(
    mut server: Mosaic,
    submissions: Vec<Message>,
    window: usize,
    accepted: &Cell<u64>,
) -> Result<(Instant, u64)> {
    let (mut said, mut answered) = (0, 0);
    while answered < submissions.len() {
        let end = submissions.len().min(answered + window);
        server.say_all(&submissions[said..end]).await?;
        said = end;
        let first = timeout(DEADLINE, server.next()).await.context("a record is not answered")?;
        let mut answer = Some(first);
        while let Some(message) = answer {
            match message? {
                Message::SubmissionResult(Outcome::ACCEPTED, _) => answered += 1,
                other => bail!("{other:?}; nodes take no records on a disk that is 60 % full"),
            }
            accepted.set(accepted.get() + 1);
            answer = if answered < said { server.next().now_or_never() } else { None };
        }
    }
    Ok((Instant::now(), accepted.get()))
}

/// Asks for the latest records of each of so many authors.
async fn ask(door: &Door, authors: u32, times: &Times) -> Result<()> {
    let mut server = connect(door, 0).await?;
    for number in 0..authors {
        let filter = Filter::new(&[Element::Authors(vec![author(number).public()])])?;
        let (began, mut count) = (Instant::now(), 0);
        server.say(&Message::Query([0; 2], LATEST, filter)).await?;
        while let Message::Record(..) = server.next().await? {
            count += 1;
        }
        times.record(began.elapsed());
        ensure!(count == LATEST, "a query found {count} records");
    }
    Ok(())
}
