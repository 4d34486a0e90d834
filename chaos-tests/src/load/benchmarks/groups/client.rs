//! Measures the sizes of MLS objects, and the time that the client library needs for them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use heliograph_group::{
    Bytes, Error, EventKind, GroupInfo, Groups, Host, HostError, Key, Notice, RelayHost, Request,
};
use serde::Serialize;
use serde_json::Value;
use tokio::time::Instant;

use crate::{load::report::median, workload::GroupDevice};

/// The number of key updates and of messages whose median time is reported.
const SAMPLES: usize = 5;

/// The cost of a group for its clients. Sizes are in bytes before Base64. Times are in
/// milliseconds, and exclude waiting for the relay and for the disk unless noted.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ClientCost {
    /// The size of the commit that adds all other devices at once.
    pub add_commit_bytes: usize,
    /// The size of that commit's Welcome.
    pub welcome_bytes: usize,
    /// The time to sign the roster, to verify all key packages and to create that commit.
    pub add_ms: f64,
    /// The time to verify the roster, to accept and to join with the Welcome.
    pub join_ms: f64,
    /// The size of a commit that replaces one device's keys. Most members have never committed, so
    /// it has one ciphertext for almost every member, which is the worst case.
    pub update_commit_bytes: usize,
    /// The time to create that commit.
    pub update_ms: f64,
    /// The time for the whole key update, including the relay and the disk.
    pub update_total_ms: f64,
    /// The time for another member to process that commit.
    pub process_ms: f64,
    /// The size of an encrypted message.
    pub message_bytes: usize,
    /// The time to send a message.
    pub send_ms: f64,
    /// The time for the whole send, including the relay and the disk.
    pub send_total_ms: f64,
    /// The time for another member to read the message.
    pub receive_ms: f64,
    /// The size of the group's record, which a client writes for each send and each read.
    pub record_bytes: usize,
}

/// Creates a group of `devices`, which belong to `users`. The first device commits and sends, and
/// the second reads. Also returns the group's epoch.
pub(super) async fn measure(
    devices: &[GroupDevice],
    users: &[Key],
    text_bytes: usize,
) -> Result<(GroupInfo, u64, ClientCost)> {
    let mut creator = devices[0].open(|host, _| Meter::new(host)).await?;
    let mut member = devices[1].open(|host, _| Meter::new(host)).await?;

    let add_ms = time(&mut creator, async |it| it.create(None, users).await).await?.own_ms;
    let mut cost = ClientCost { add_ms, ..ClientCost::default() };
    cost.add_commit_bytes = creator.host().sent_bytes("/commit")?;
    cost.welcome_bytes = creator.host().sent_bytes("/welcome")?;
    let id = creator.list().pop().context("the creator has no group")?.id;
    let notice = Notice::Group { group_id: id };
    let read = async |it: &mut Groups<Meter>| it.handle_notice(&notice).await;
    let join = async |it: &mut Groups<Meter>| {
        it.handle_notice(&notice).await?;
        it.accept(&id).await
    };
    cost.join_ms = time(&mut member, join).await?.own_ms;
    // The relay sends notices of new entries only to the users that have accepted.
    for device in &devices[2..] {
        join(&mut device.open(|host, _| Meter::new(host)).await?).await?;
    }
    catch_up(&mut creator).await?;
    catch_up(&mut member).await?;

    let (mut updates, mut reads) = (Vec::new(), Vec::new());
    for _ in 0..SAMPLES {
        updates.push(time(&mut creator, async |it| it.update_keys(&id).await).await?);
        reads.push(time(&mut member, read).await?);
    }
    (cost.update_ms, cost.update_total_ms) = medians(&updates);
    cost.process_ms = medians(&reads).0;
    cost.update_commit_bytes = creator.host().sent_bytes("/commit")?;

    let (mut sends, mut reads, text) = (Vec::new(), Vec::new(), vec![b'x'; text_bytes]);
    for number in 0..SAMPLES {
        let message = number.to_string();
        sends.push(time(&mut creator, async |it| it.send(&id, &message, &text).await).await?);
        reads.push(time(&mut member, read).await?);
    }
    (cost.send_ms, cost.send_total_ms) = medians(&sends);
    cost.receive_ms = medians(&reads).0;
    cost.message_bytes = creator.host().sent_bytes("/messages/0/content")?;
    cost.record_bytes = creator.host().record_bytes;

    let events = member.take_events().await?;
    let messages = events.iter().filter(|event| matches!(event.kind, EventKind::Message { .. }));
    ensure!(messages.count() == SAMPLES, "a member did not decrypt all messages: {events:?}");
    let epoch = creator.host().last_body["epoch"].as_u64().context("a message has no epoch")?;
    Ok((creator.info(&id)?, epoch, cost))
}

/// Reads the group and deletes its events, which would otherwise be part of each measured write.
async fn catch_up(groups: &mut Groups<Meter>) -> Result<(), Error> {
    groups.sync().await?;
    loop {
        let events = groups.take_events().await?;
        let Some(first) = events.first() else { return Ok(()) };
        let seqs: Vec<_> = events.iter().map(|event| event.seq).collect();
        groups.acknowledge(&first.group_id, &seqs).await?;
    }
}

/// The duration of one operation, in milliseconds.
struct Timing {
    /// The duration without the time spent in the host.
    own_ms: f64,
    total_ms: f64,
}

async fn time<T>(
    groups: &mut Groups<Meter>,
    operation: impl AsyncFnOnce(&mut Groups<Meter>) -> Result<T, Error>,
) -> Result<Timing> {
    groups.host().waited = Duration::ZERO;
    let started = Instant::now();
    operation(groups).await?;
    let total = started.elapsed();
    let own = total.saturating_sub(groups.host().waited);
    Ok(Timing { own_ms: own.as_secs_f64() * 1000.0, total_ms: total.as_secs_f64() * 1000.0 })
}

/// Returns the medians of the own times and of the total times.
fn medians(timings: &[Timing]) -> (f64, f64) {
    let of = |field: fn(&Timing) -> f64| median(timings.iter().map(field));
    (of(|timing| timing.own_ms), of(|timing| timing.total_ms))
}

/// The library's own host, with a stopwatch.
struct Meter {
    host: RelayHost,
    /// The time spent in requests and writes.
    waited: Duration,
    /// The body of the last request with a commit or with messages.
    last_body: Value,
    /// The size of the last record that was written.
    record_bytes: usize,
}

impl Meter {
    fn new(host: RelayHost) -> Self {
        Self { host, waited: Duration::ZERO, last_body: Value::Null, record_bytes: 0 }
    }

    /// Returns the size of the binary field at `pointer` in the last request body.
    fn sent_bytes(&self, pointer: &str) -> Result<usize> {
        let field = self.last_body.pointer(pointer).and_then(Value::as_str);
        let field = field.with_context(|| format!("the last request has no field {pointer}"))?;
        Ok(BASE64.decode(field)?.len())
    }
}

impl Host for Meter {
    async fn request(&mut self, request: Request) -> Result<Vec<u8>, HostError> {
        let started = Instant::now();
        if let Some(body) = request.body.as_ref().filter(|body| body["epoch"].is_u64()) {
            self.last_body = body.clone();
        }
        let result = self.host.request(request).await;
        self.waited += started.elapsed();
        result
    }

    async fn write(&mut self, name: String, record: Option<Bytes>) -> Result<(), HostError> {
        let started = Instant::now();
        self.record_bytes = record.as_ref().map_or(0, |record| record.len());
        let result = self.host.write(name, record).await;
        self.waited += started.elapsed();
        result
    }

    fn now_ms(&self) -> u64 {
        self.host.now_ms()
    }
}
