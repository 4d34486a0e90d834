//! Measures the sizes of MLS objects, and the time that the client library needs for them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use heliograph_group::{
    Bytes, Error, EventKind, GroupInfo, Groups, Host, HostError, Notice, RelayHost, Request,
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
    /// The time to verify all key packages and to create that commit.
    pub add_ms: f64,
    /// The time to join with the Welcome.
    pub join_ms: f64,
    /// The size of a commit that replaces one device's keys. Most members have never committed, so
    /// it has one ciphertext for almost every member, which is the worst case.
    pub update_commit_bytes: usize,
    /// The size of the GroupInfo that is uploaded with that commit.
    pub group_info_bytes: usize,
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

/// Creates a group of `devices`, in which the first two devices commit and send.
pub(super) async fn measure(
    devices: &[GroupDevice],
    text_bytes: usize,
) -> Result<(GroupInfo, ClientCost)> {
    let contacts: Vec<_> = devices.iter().map(|device| device.link.clone()).collect();
    let users: Vec<_> = devices[1..].iter().map(|device| device.id.as_str().to_owned()).collect();
    let mut creator = devices[0].open(&contacts, |host, _| Meter::new(host)).await?;
    let mut member = devices[1].open(&contacts, |host, _| Meter::new(host)).await?;

    let add_ms = time(&mut creator, async |it| it.create(None, &users).await).await?.own_ms;
    let mut cost = ClientCost { add_ms, ..ClientCost::default() };
    cost.add_commit_bytes = creator.host().sent_bytes("/commit")?;
    cost.welcome_bytes = creator.host().sent_bytes("/welcome")?;
    let id = creator.list().pop().context("the creator has no group")?.id;
    let notice = Notice::Group { group_id: id.clone() };
    let read = async |it: &mut Groups<Meter>| it.handle_notice(&notice).await;
    cost.join_ms = time(&mut member, read).await?.own_ms;

    let (mut updates, mut reads) = (Vec::new(), Vec::new());
    for _ in 0..SAMPLES {
        updates.push(time(&mut creator, async |it| it.update_keys(&id).await).await?);
        reads.push(time(&mut member, read).await?);
    }
    (cost.update_ms, cost.update_total_ms) = medians(&updates);
    cost.process_ms = medians(&reads).0;
    cost.update_commit_bytes = creator.host().sent_bytes("/commit")?;
    cost.group_info_bytes = creator.host().sent_bytes("/group_info")?;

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
    Ok((creator.info(&id)?, cost))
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
    /// The body of the last request that had one.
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
        if let Some(body) = &request.body {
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
