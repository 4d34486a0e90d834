//! Devices: senders to be used, recipients that read and acknowledge by themselves.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rand::RngCore as _;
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
    AckMode, ClientEndpoint, Device, DialOptions, RestClient, WireError, WsClient,
    register_with_secret,
};

/// How many devices are registered, or connected, at once.
pub(crate) const SETUP_CONCURRENCY: usize = 64;
/// How long one device's registration or connecting may take.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the drain may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Between two looks at something that tells nobody of itself.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Registers `count` devices, many at once.
///
/// # Errors
/// When one cannot be registered.
pub(crate) async fn register_devices(
    endpoints: &[ClientEndpoint],
    role: &str,
    count: u32,
) -> Result<Vec<Device>> {
    register_named_devices(endpoints, &format!("{role}-{:08x}", rand::random::<u32>()), 0..count)
        .await
}

/// Registers the devices `{name}-{number}`.
pub(crate) async fn register_named_devices(
    endpoints: &[ClientEndpoint],
    name: &str,
    numbers: Range<u32>,
) -> Result<Vec<Device>> {
    stream::iter(numbers)
        .map(|number| async move {
            let endpoint = &endpoints[number as usize % endpoints.len()];
            register_with_retry(endpoint, &format!("{name}-{number}")).await
        })
        .buffered(SETUP_CONCURRENCY)
        .try_collect()
        .await
}

async fn register_with_retry(endpoint: &ClientEndpoint, id: &str) -> Result<Device> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    // The same each time: what was not answered may have been done.
    let secret = rand::random();
    loop {
        match register_with_secret(&mut endpoint.rest_client(None), id, &secret, REQUEST_TIMEOUT)
            .await
        {
            Ok(device) => return Ok(device),
            Err(WireError::UnexpectedResponse { status: 503 | 429, .. })
                if Instant::now() < deadline =>
            {
                sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(error).context("a device could not be registered"),
        }
    }
}

/// Connects devices, many at once.
///
/// # Errors
/// When one cannot connect.
pub(crate) async fn connect_sockets(dials: Vec<(DialOptions, Device)>) -> Result<Vec<WsClient>> {
    stream::iter(dials)
        .map(|(dial, device)| async move {
            WsClient::connect(dial, &device.api_key, AckMode::Explicit).await
        })
        .buffered(SETUP_CONCURRENCY)
        .try_collect()
        .await
        .context("a device could not connect")
}

/// Base64 of so many bytes, the same for all messages of a run: the relay looks into none.
pub(crate) fn random_content(bytes: usize) -> String {
    let mut buffer = vec![0; bytes];
    rand::rng().fill_bytes(&mut buffer);
    BASE64.encode(buffer)
}

/// A sending device's way to the relay.
#[derive(Debug)]
pub(crate) enum SenderConnection {
    /// One connection, any number of messages in flight.
    Ws(Box<WsClient>),
    /// One connection for each message in flight, made at the first.
    Rest(Vec<RestClient>),
}

/// Sending devices, and mailboxes whose recipients read.
pub(crate) struct Fleet {
    pub(crate) counters: Arc<Counters>,
    pub(crate) connections: Vec<SenderConnection>,
    /// Device ids.
    pub(crate) mailboxes: Arc<Vec<String>>,
    /// Base64.
    pub(crate) content: Arc<str>,
    owners: Vec<(Device, ClientEndpoint)>,
    recipients: JoinSet<Result<()>>,
}

impl Fleet {
    /// Registers and connects everybody, spread over the nodes; a recipient is at another node
    /// than most of those who write to it. Each sender gets so many `lanes` over REST.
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

    /// Waits until everything accepted was delivered and acknowledged and every mailbox is empty;
    /// answers how long that took.
    pub(crate) async fn drain(mut self) -> Result<Duration> {
        let started = Instant::now();
        let outstanding = || {
            let accepted = self.counters.accepted.load(Ordering::Relaxed);
            accepted.saturating_sub(self.counters.delivered.load(Ordering::Relaxed))
        };
        while outstanding() > 0 {
            if let Some(result) = self.recipients.try_join_next() {
                result.context("a recipient failed")??;
            }
            if started.elapsed() > DRAIN_TIMEOUT {
                bail!("{} accepted messages were not delivered", outstanding());
            }
            sleep(POLL_INTERVAL).await;
        }
        stream::iter(self.owners)
            .map(|(owner, endpoint)| async move { wait_until_empty(&owner, &endpoint, started).await })
            .buffer_unordered(SETUP_CONCURRENCY)
            .try_collect::<Vec<()>>()
            .await?;
        Ok(started.elapsed())
    }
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
