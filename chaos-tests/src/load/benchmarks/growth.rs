//! Checks that the cost of a request, and of an idle node, does not depend on the number of stored
//! files, Mosaic records, or Meshtastic accounts and radios.
//!
//! The stored items are numbered. Each client writes every n-th item, and reads its own items.

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::value_parser;
use futures_util::future::try_join_all;
use heliograph_mesh_wire::{Data, Environment, NodeNum, User};
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, Record, RecordDraft, ResultCode, Tag, Timestamp,
};
use hyper::Method;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::{idle_cpu, mosaic_records::author_key};
use crate::{
    histogram::{LatencyHistogram, LatencySummary},
    load::{
        target::{ClusterSpec, TargetCluster},
        traffic::{POLL_INTERVAL, REQUEST_TIMEOUT},
        web_users::JwtIssuer,
    },
    wire::{ClientEndpoint, RadioClient, RestClient, mosaic::MosaicClient, register},
};

/// The number of clients that read at the same time. With more, requests would wait for the CPU.
const READERS: usize = 3;
/// The size of a file. It is small, because the benchmark measures the cost per file.
const FILE_BYTES: usize = 1024;
/// The number of records per author, and of radios per gateway. The numbers of authors and gateways
/// therefore grow with the total.
const GROUP_SIZE: u64 = 50;
/// One in this many records has a tag, and one in this many radios reports the weather.
const EXTRA_INTERVAL: u64 = 10;
/// The number of records that a query requests.
const QUERY_LIMIT: u16 = 20;
/// The node numbers of the first gateway and the first radio. Accounts use the upper half of all
/// numbers.
const FIRST_GATEWAY: u32 = 0x0100_0000;
const FIRST_RADIO: u32 = 0x1000_0000;

/// The kind of data that the benchmark stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Dataset {
    /// Files of 1 KiB, 100,000 by default.
    Files,
    /// Public Mosaic records, 1,000,000 by default.
    Records,
    /// Meshtastic accounts and as many radios, 50,000 by default.
    Mesh,
}

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Request {
    UploadFile,
    DownloadFile,
    SubmitRecord,
    GetRecord,
    QueryAuthor,
    QueryKind,
    QueryTag,
    CreateAccount,
    AnnounceRadio,
    GetAccount,
    GetRadio,
    ListRadios,
    SearchRadios,
    ListWeather,
}

impl Dataset {
    /// Returns the default total, the requests that store an item, and the requests that read.
    fn plan(self) -> (u64, &'static [Request], &'static [Request]) {
        use Request::*;
        match self {
            Self::Files => (100_000, &[UploadFile], &[DownloadFile]),
            Self::Records => {
                (1_000_000, &[SubmitRecord], &[GetRecord, QueryAuthor, QueryKind, QueryTag])
            }
            Self::Mesh => (
                50_000,
                &[CreateAccount, AnnounceRadio],
                &[GetAccount, GetRadio, ListRadios, SearchRadios, ListWeather],
            ),
        }
    }
}

/// The parameters of the growth benchmark.
#[derive(Clone, Debug, Serialize, clap::Args)]
pub struct Params {
    /// Kind of data to store
    #[arg(value_enum)]
    pub data: Dataset,
    /// Number of items at the last step [default: depends on the kind of data]
    #[arg(long)]
    pub total: Option<u64>,
    /// Sizes at which to measure, in percent of the total
    #[arg(long, value_delimiter = ',', default_value = "1,10,100")]
    pub steps: Vec<u64>,
    /// Number of concurrent writes. A client can store at most 10,000 files
    #[arg(long, default_value_t = 96, value_parser = value_parser!(u32).range(1..))]
    pub concurrency: u32,
    /// Number of requests per kind of read and step
    #[arg(long, default_value_t = 1_500, value_parser = value_parser!(u64).range(1..))]
    pub reads: u64,
    /// Duration of each idle measurement in seconds. Periodic jobs run at least once a minute
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..))]
    pub idle_seconds: u64,
}

/// The cost of one kind of request at one step.
#[derive(Clone, Debug, Serialize)]
struct RequestCost {
    per_second: f64,
    /// The CPU time of all nodes per request, in milliseconds.
    cpu_ms: f64,
    /// The number of attempts that failed and were repeated.
    retries: u64,
    latency: LatencySummary,
}

/// The measurements with one number of stored items.
#[derive(Clone, Debug, Serialize)]
pub struct StepReport {
    stored: u64,
    /// The writes that added this step's items, and the reads that followed.
    requests: BTreeMap<Request, RequestCost>,
    /// The average CPU usage of an idle node, as a percentage of one core.
    idle_cpu_percent: f64,
    /// The highest resident memory of any node so far, in MiB.
    peak_resident_mib: u64,
}

/// Runs the growth benchmark on a new cluster.
///
/// # Errors
/// Returns an error if a request keeps failing, or if a read does not find a stored item.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<Vec<StepReport>> {
    let (default_total, writes, reads) = params.data.plan();
    let issuer = JwtIssuer::new()?;
    let mut options = issuer.cluster_options(&ClusterSpec { radios: true, ..*spec });
    options.settings.push(("HELIOGRAPH_MOSAIC__LISTEN".to_owned(), "127.0.0.1:0".to_owned()));
    let target = TargetCluster::start_with_options(options).await?;
    let endpoints = ClientEndpoint::per_client(target.endpoints(), params.concurrency);
    let mqtt_endpoints = ClientEndpoint::per_client(&target.mqtt_endpoints()?, params.concurrency);
    let count = u64::from(params.concurrency);
    let clients = (0..).zip(endpoints.into_iter().zip(mqtt_endpoints));
    let clients = clients.map(|(index, endpoints)| Client::new((index, count), endpoints, &issuer));
    let mut clients = try_join_all(clients).await?;
    let (mut reports, mut rounds) = (Vec::new(), 0);
    for percent in params.steps {
        // In each round, every client writes one item.
        let end = (params.total.unwrap_or(default_total) * percent / 100).div_ceil(count);
        ensure!(end > rounds, "each step must add at least one item per client");
        let mut requests = BTreeMap::new();
        for &request in writes {
            let cost = measure(&target, &mut clients, request, end - rounds, |it| rounds + it);
            requests.insert(request, cost.await?);
        }
        rounds = end;
        let idle = idle_cpu::run(&target, None, Duration::from_secs(params.idle_seconds)).await?;
        for &request in reads {
            let readers = &mut clients[..READERS.min(count as usize)];
            let each = params.reads.div_ceil(readers.len() as u64);
            let cost = measure(&target, readers, request, each, |_| rand::random_range(0..end));
            requests.insert(request, cost.await?);
        }
        let report = StepReport {
            stored: rounds * count,
            requests,
            idle_cpu_percent: idle.mean_cpu_percent,
            peak_resident_mib: target.peak_resident_mib()?,
        };
        eprintln!("{}", serde_json::to_string(&report)?);
        reports.push(report);
    }
    Ok(reports)
}

/// Makes each client send `each` requests. `round` chooses the item for a client's n-th request.
async fn measure(
    target: &TargetCluster,
    clients: &mut [Client<'_>],
    request: Request,
    each: u64,
    round: impl Fn(u64) -> u64,
) -> Result<RequestCost> {
    let (total, histogram) = (each * clients.len() as u64, LatencyHistogram::default());
    let (done, retries) = (Cell::new(0_u64), Cell::new(0));
    let (started, baseline) = (Instant::now(), target.usage_snapshot()?);
    let run_client = async |client: &mut Client<'_>| {
        for round in (0..each).map(&round) {
            let sent_at = Instant::now();
            while let Err(error) = timeout(REQUEST_TIMEOUT, client.send(request, round)).await? {
                ensure!(sent_at.elapsed() < REQUEST_TIMEOUT, "{request:?} failed: {error:#}");
                retries.set(retries.get() + 1);
                client.disconnect();
                sleep(POLL_INTERVAL).await;
            }
            histogram.record(sent_at.elapsed());
            done.set(done.get() + 1);
            if total >= 10_000 && done.get().is_multiple_of(total / 10) {
                eprintln!("{:.0?}: {} of {total} {request:?}", started.elapsed(), done.get());
            }
        }
        // The nodes would close these connections during the idle measurement.
        client.disconnect();
        anyhow::Ok(())
    };
    let mut runs = Vec::new();
    for client in clients {
        runs.push(run_client(client));
    }
    try_join_all(runs).await?;
    let cores: f64 = target.stats_since(&baseline)?.1.iter().map(|node| node.cores).sum();
    let per_second = total as f64 / started.elapsed().as_secs_f64();
    let (cpu_ms, retries) = (1000.0 * cores / per_second, retries.get());
    Ok(RequestCost { per_second, cpu_ms, retries, latency: histogram.summary() })
}

/// A client that acts as a device, a Mosaic client, a web user or a gateway.
struct Client<'a> {
    /// The client's index, and the number of clients.
    position: (u64, u64),
    /// The node's client port and its MQTT port.
    endpoints: (ClientEndpoint, ClientEndpoint),
    issuer: &'a JwtIssuer,
    rest: RestClient,
    file_ids: Vec<String>,
    mosaic: Option<MosaicClient>,
    gateway: Option<(u32, RadioClient)>,
}

impl<'a> Client<'a> {
    async fn new(
        position: (u64, u64),
        endpoints: (ClientEndpoint, ClientEndpoint),
        issuer: &'a JwtIssuer,
    ) -> Result<Self> {
        let mut rest = endpoints.0.rest_client(None);
        let device =
            register(&mut rest, &format!("growth-{}", position.0), REQUEST_TIMEOUT).await?;
        rest.set_api_key(&device.api_key);
        let (file_ids, mosaic, gateway) = Default::default();
        Ok(Self { position, endpoints, issuer, rest, file_ids, mosaic, gateway })
    }

    fn disconnect(&mut self) {
        (self.mosaic, self.gateway) = (None, None);
    }

    /// Writes or reads the item that this client stores in `round`.
    async fn send(&mut self, request: Request, round: u64) -> Result<()> {
        let (index, count) = self.position;
        let (item, group) = (round * count + index, (round / GROUP_SIZE * count + index) as u32);
        let (radio, name) = (NodeNum(FIRST_RADIO + item as u32), format!("Radio-{item:07}"));
        let has_extra = round.is_multiple_of(EXTRA_INTERVAL);
        // A client always uses the same tag, so that the tag's list grows with the total.
        let tag = || Tag::notify(&author_key(index as u32).public_key());
        let record = || sign_record(item, group, &if has_extra { tag() } else { Vec::new() });
        let query = |element| {
            anyhow::Ok(MosaicMessage::Query([0; 2], QUERY_LIMIT, Filter::new(&[element])?))
        };
        let message = match request {
            Request::UploadFile => return self.upload_file(item).await,
            Request::DownloadFile => return self.download_file(round).await,
            Request::CreateAccount => return self.create_account(item).await,
            Request::AnnounceRadio => {
                return self.announce_radio(group, (radio, &name), has_extra).await;
            }
            Request::GetAccount => return self.get_mesh(item, "account", "/node_id").await,
            Request::GetRadio => {
                return self.get_mesh(item, &format!("nodes/{radio}"), "/hops").await;
            }
            Request::ListRadios => return self.get_mesh(item, "nodes", "/nodes/0").await,
            Request::SearchRadios => {
                return self.get_mesh(item, &format!("nodes?name={name}"), "/nodes/0").await;
            }
            Request::ListWeather => return self.get_mesh(item, "weather", "/stations/0").await,
            Request::SubmitRecord => MosaicMessage::Submission(record()?.bytes().clone()),
            Request::GetRecord => MosaicMessage::Get([0; 2], vec![record()?.id()]),
            Request::QueryAuthor => {
                query(FilterElement::Authors(vec![author_key(group).public_key()]))?
            }
            Request::QueryKind => query(FilterElement::Kinds(vec![Kind::MICROBLOG_ROOT]))?,
            Request::QueryTag => query(FilterElement::IncludedTags(tag().into()))?,
        };
        self.call_mosaic(&message).await
    }

    async fn call(&mut self, method: Method, path: &str, body: Option<Value>) -> Result<Value> {
        let body = body.map(|body| body.to_string());
        Ok(self.rest.request(method, path, body, REQUEST_TIMEOUT).await?.success()?.parse()?.body)
    }

    async fn upload_file(&mut self, item: u64) -> Result<()> {
        let body = json!({
            "message_id": format!("file-{item}"),
            "recipient_id": format!("growth-{}", (item + 1) % self.position.1),
            "chunk_index": 0,
            "total_chunks": 1,
            "chunk_data": STANDARD.encode([7; FILE_BYTES]),
        });
        let reply = self.call(Method::POST, "/api/v1/files/chunk", Some(body)).await?;
        self.file_ids.push(reply["file_id"].as_str().context("no file id")?.to_owned());
        Ok(())
    }

    async fn download_file(&mut self, round: u64) -> Result<()> {
        let path = format!("/api/v1/files/{}", self.file_ids[round as usize]);
        let response = self.rest.get_raw(&path, REQUEST_TIMEOUT).await?.success()?;
        ensure!(response.bytes[..] == [7; FILE_BYTES], "the file differs from the original");
        Ok(())
    }

    /// Creates an account with a random key. If its node number is taken, the caller tries again.
    async fn create_account(&mut self, account: u64) -> Result<()> {
        let mut keys = std::iter::repeat_with(rand::random::<[u8; 32]>).take(100);
        let key = keys.find(|key| NodeNum::from_public_key(key).0 > u32::MAX / 2);
        let body = json!({ "public_key": key.map(|key| STANDARD.encode(key)), "name": "User" });
        self.rest.set_api_key(&self.issuer.token(account));
        self.call(Method::PUT, "/api/v1/mesh/account/node", Some(body)).await.map(drop)
    }

    /// Sends a GET request as `account`, and checks that the response has a value at `pointer`.
    async fn get_mesh(&mut self, account: u64, path: &str, pointer: &str) -> Result<()> {
        self.rest.set_api_key(&self.issuer.token(account));
        let reply = self.call(Method::GET, &format!("/api/v1/mesh/{path}"), None).await?;
        ensure!(reply.pointer(pointer).is_some_and(|it| !it.is_null()), "no {pointer} in {reply}");
        Ok(())
    }

    async fn announce_radio(
        &mut self,
        group: u32,
        (radio, name): (NodeNum, &str),
        has_weather: bool,
    ) -> Result<()> {
        let (_, gateway) = match &mut self.gateway {
            Some(connected) if connected.0 == group => connected,
            other => {
                let dial = self.endpoints.1.dial_options(REQUEST_TIMEOUT);
                other.insert((group, RadioClient::connect(dial, FIRST_GATEWAY + group).await?))
            }
        };
        let user = User::new(radio, name, "R", &rand::random::<[u8; 32]>());
        gateway.upload(radio, &Data::user(&user, false)).await?;
        if has_weather {
            let sensors = Environment { temperature: Some(20.0), ..Environment::default() };
            gateway.upload(radio, &Data::environment(sensors)).await?;
        }
        Ok(())
    }

    /// Sends a Mosaic request, and checks that it stored or returned a record.
    async fn call_mosaic(&mut self, request: &MosaicMessage) -> Result<()> {
        let client = match &mut self.mosaic {
            Some(client) => client,
            none => none.insert(
                MosaicClient::connect(self.endpoints.0.dial_options(REQUEST_TIMEOUT)).await?,
            ),
        };
        client.send(request).await?;
        for records in 0..=QUERY_LIMIT {
            match client.recv().await? {
                MosaicMessage::Record(..) => {}
                MosaicMessage::QueryClosed(_, ResultCode::SUCCESS) if records > 0 => return Ok(()),
                MosaicMessage::SubmissionResult(
                    ResultCode::ACCEPTED | ResultCode::DUPLICATE,
                    _,
                ) => return Ok(()),
                other => bail!("unexpected response: {other:?}"),
            }
        }
        bail!("the query returned too many records")
    }
}

/// Returns the record with the number `item`. Signing it again gives the same id.
fn sign_record(item: u64, author: u32, tags: &[u8]) -> Result<Record> {
    let key = author_key(author);
    let draft = RecordDraft {
        kind: Kind::MICROBLOG_ROOT,
        nonce: item.to_be_bytes(),
        author: key.public_key(),
        timestamp: Timestamp(item),
        is_from_author: false,
        tags,
        payload: &[b'x'; 40],
    };
    Ok(draft.sign(&key)?)
}
