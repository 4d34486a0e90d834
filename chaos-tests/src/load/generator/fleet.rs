//! The devices of a load run: senders for the benchmark to drive, and recipients that read and
//! acknowledge automatically.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rand::Rng as _;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    counters::Counters,
    recipient,
    traffic::{ClientTransport, TrafficConfig},
};
use crate::wire::{
    AckMode, ClientEndpoint, Device, DialOptions, RestClient, WsClient,
    registration::register_devices,
};

/// The number of devices that are connected concurrently.
pub(crate) const SETUP_CONCURRENCY: usize = 64;
/// The timeout for one request of the load generator, such as connecting a device.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for all mailboxes to become empty after a run.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between checks of whether all messages are delivered and the mailboxes are empty.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Opens a WebSocket for each device, concurrently.
///
/// # Errors
/// Returns an error if a device cannot connect.
pub(crate) async fn connect_sockets(dials: Vec<(DialOptions, Device)>) -> Result<Vec<WsClient>> {
    stream::iter(dials)
        .map(|(dial, device)| async move {
            WsClient::connect(dial, &device.api_key, AckMode::Explicit).await
        })
        .buffered(SETUP_CONCURRENCY)
        .try_collect()
        .await
        .context("cannot connect a device")
}

/// Returns `bytes` random bytes as Base64. All messages of a run share this content, because the
/// relay never inspects it.
pub(crate) fn random_content(bytes: usize) -> String {
    let mut buffer = vec![0; bytes];
    rand::rng().fill_bytes(&mut buffer);
    BASE64.encode(buffer)
}

/// A sending device's connections to the relay.
#[derive(Debug)]
pub(crate) enum SenderConnection {
    /// One WebSocket that carries any number of messages in flight.
    Ws(Box<WsClient>),
    /// One REST connection per message in flight, each opened on first use.
    Rest(Vec<RestClient>),
}

/// All simulated devices of a benchmark run: the senders, and the recipients that read and
/// acknowledge their messages.
pub(crate) struct Fleet {
    pub(crate) counters: Arc<Counters>,
    pub(crate) connections: Vec<SenderConnection>,
    /// The device ids of the recipients.
    pub(crate) mailboxes: Arc<Vec<String>>,
    /// The Base64-encoded content of every message.
    pub(crate) content: Arc<str>,
    owners: Vec<(Device, ClientEndpoint)>,
    recipients: JoinSet<Result<()>>,
}

impl Fleet {
    /// Registers and connects all devices, spread over the nodes. Most senders use a different node
    /// from their recipient. Over REST, each sender gets `rest_connections` connections.
    pub(crate) async fn connect(
        endpoints: &[ClientEndpoint],
        senders: u32,
        rest_connections: u32,
        traffic: &TrafficConfig,
    ) -> Result<Self> {
        let endpoint = |index: usize| &endpoints[index % endpoints.len()];
        let sender_devices = register_devices(endpoints, "load-from", senders).await?;
        let recipient_devices = register_devices(endpoints, "load-to", traffic.mailboxes).await?;
        let dials = |devices: &[Device]| {
            let dial = |(index, device): (usize, &Device)| {
                (endpoint(index).dial_options(REQUEST_TIMEOUT), device.clone())
            };
            devices.iter().enumerate().map(dial).collect()
        };
        let rest =
            |index: usize, device: &Device| endpoint(index).rest_client(Some(&device.api_key));
        let connections = match traffic.transport {
            ClientTransport::Ws => {
                let sockets = connect_sockets(dials(&sender_devices)).await?.into_iter();
                sockets.map(|socket| SenderConnection::Ws(Box::new(socket))).collect()
            }
            ClientTransport::Rest => {
                let rest_connections = |(index, device)| {
                    SenderConnection::Rest(
                        (0..rest_connections).map(|_| rest(index, device)).collect(),
                    )
                };
                sender_devices.iter().enumerate().map(rest_connections).collect()
            }
        };
        let recipient_sockets = match traffic.transport {
            ClientTransport::Ws => connect_sockets(dials(&recipient_devices)).await?,
            ClientTransport::Rest => Vec::new(),
        };
        let counters = Counters::new(traffic);
        let mut recipients = JoinSet::new();
        for socket in recipient_sockets {
            recipients.spawn(recipient::run_ws(socket, counters.clone()));
        }
        if traffic.transport == ClientTransport::Rest {
            for (index, device) in recipient_devices.iter().enumerate() {
                let polling =
                    recipient::run_rest(rest(index, device), device.id.clone(), counters.clone());
                recipients.spawn(polling);
            }
        }
        Ok(Self {
            counters,
            connections,
            mailboxes: Arc::new(recipient_devices.iter().map(|device| device.id.clone()).collect()),
            content: random_content(traffic.content_bytes).into(),
            owners: recipient_devices
                .into_iter()
                .enumerate()
                .map(|(index, owner)| (owner, endpoint(index).clone()))
                .collect(),
            recipients,
        })
    }

    /// Waits until all accepted messages are delivered and every mailbox is empty. Returns how long
    /// that took.
    pub(crate) async fn drain(mut self) -> Result<Duration> {
        let started = Instant::now();
        let outstanding = || {
            let accepted = self.counters.accepted.load(Ordering::Relaxed);
            accepted.saturating_sub(self.counters.delivered.load(Ordering::Relaxed))
        };
        while outstanding() > 0 {
            if let Some(result) = self.recipients.try_join_next() {
                result.context("a recipient task failed")??;
            }
            if started.elapsed() > DRAIN_TIMEOUT {
                bail!("{} accepted messages were not delivered", outstanding());
            }
            sleep(POLL_INTERVAL).await;
        }
        wait_until_all_empty(self.owners).await?;
        Ok(started.elapsed())
    }
}

/// Waits until the mailbox of each device is empty.
pub(crate) async fn wait_until_all_empty(owners: Vec<(Device, ClientEndpoint)>) -> Result<()> {
    let started = Instant::now();
    stream::iter(owners)
        .map(|(owner, endpoint)| async move { wait_until_empty(&owner, &endpoint, started).await })
        .buffer_unordered(SETUP_CONCURRENCY)
        .try_collect()
        .await
}

/// Waits until a mailbox is empty.
async fn wait_until_empty(
    owner: &Device,
    endpoint: &ClientEndpoint,
    started: Instant,
) -> Result<()> {
    let mut rest = endpoint.rest_client(Some(&owner.api_key));
    let path = format!("/api/v1/messages/receive/{}?limit=1", owner.id);
    loop {
        let reply = rest.get(&path, REQUEST_TIMEOUT).await?;
        if reply.body.as_array().is_some_and(Vec::is_empty) {
            return Ok(());
        }
        if started.elapsed() > DRAIN_TIMEOUT {
            bail!("acknowledged messages are still pending: {} {}", reply.status, reply.body);
        }
        sleep(POLL_INTERVAL).await;
    }
}
