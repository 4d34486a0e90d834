//! Simulated clients that stay connected but exchange only pings, to measure the cost of idle
//! connections.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, stream};
use indicatif::ProgressBar;
use rand::RngExt as _;
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::traffic::{REQUEST_TIMEOUT, SETUP_CONCURRENCY};
use crate::{
    fd_limit,
    load::target::TargetCluster,
    wire::{
        AckMode, ClientEndpoint, Device, DialOptions, RadioClient, WireError, WsClient,
        registration::register_devices,
    },
};

/// The number of connections per source address. It stays within one address's share of the MQTT
/// port until 43,000 of a node's 50,000 connections are open.
const CONNECTIONS_PER_SOURCE_IP: u32 = 1_000;

/// The backoff before a rejected radio reconnects.
const RECONNECT_BACKOFF: Duration = Duration::from_secs(1);

/// The distribution of idle connections over the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Distribution {
    /// Connect all idle clients to the first node of the cluster.
    First,
    /// Spread the idle clients evenly over all nodes of the cluster.
    All,
}

/// The kind of client that holds an idle connection: a WebSocket device or an MQTT radio.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum ClientKind {
    /// Devices that connect over WebSocket.
    Devices,
    /// Radios that connect over MQTT.
    Radios,
}

/// A set of idle connections, which are closed when it is dropped.
#[derive(Debug)]
pub struct IdleClients {
    alive: Arc<AtomicU32>,
    _tasks: JoinSet<()>,
}

impl IdleClients {
    /// Registers `connections` devices and connects them, spread over all nodes.
    ///
    /// # Errors
    /// Returns an error if a device cannot register or connect.
    pub async fn register_and_connect(target: &TargetCluster, connections: u32) -> Result<Self> {
        let endpoints = target.endpoints();
        let devices = register_devices(endpoints, "beside", connections).await?;
        Self::connect_devices(endpoints, Distribution::All, devices).await
    }

    /// Connects each device and waits until all are connected.
    pub(crate) async fn connect_devices(
        endpoints: &[ClientEndpoint],
        distribution: Distribution,
        devices: Vec<Device>,
    ) -> Result<Self> {
        let connect = async |dial, device: Device| {
            let mut socket = WsClient::connect(dial, &device.api_key, AckMode::Explicit).await?;
            // Return a future that keeps the idle connection open by reading and discarding frames
            // until it closes.
            Ok(async move { while socket.next_text().await.is_ok() {} })
        };
        Self::connect_all(endpoints, distribution, devices, connect).await
    }

    /// Connects a radio for each node number to the MQTT endpoints, and waits until all are
    /// connected.
    pub(crate) async fn connect_radios(
        endpoints: &[ClientEndpoint],
        distribution: Distribution,
        numbers: Vec<u32>,
    ) -> Result<Self> {
        let connect =
            async |dial, number| Ok(connect_radio_with_retry(dial, number).await?.keep_alive());
        Self::connect_all(endpoints, distribution, numbers, connect).await
    }

    /// Registers radios by connecting and disconnecting each one. Only a few radios connect at a
    /// time. With many simultaneous connections, a node would allocate more memory and might not
    /// release it afterward.
    pub(crate) async fn preregister_radios(
        endpoints: &[ClientEndpoint],
        distribution: Distribution,
        numbers: Vec<u32>,
    ) -> Result<()> {
        let connect =
            async |dial, number| connect_radio_with_retry(dial, number).await.map(|_| async {});
        Self::connect_all(endpoints, distribution, numbers, connect).await.map(drop)
    }

    /// Connects all clients and spawns a task that holds each connection open.
    async fn connect_all<T, F>(
        endpoints: &[ClientEndpoint],
        distribution: Distribution,
        clients: Vec<T>,
        connect: impl AsyncFn(DialOptions, T) -> Result<F, WireError>,
    ) -> Result<Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        fd_limit::check_capacity(clients.len() as u32)?;
        let bar = ProgressBar::new(clients.len() as u64);
        let alive = Arc::new(AtomicU32::new(0));
        let mut tasks = JoinSet::new();
        let sources = SourceAddrs::random();
        let dial = |number: u32| {
            let endpoint = match distribution {
                Distribution::First => &endpoints[0],
                Distribution::All => &endpoints[number as usize % endpoints.len()],
            };
            DialOptions {
                source: Some(sources.for_connection(number)),
                ..endpoint.dial_options(REQUEST_TIMEOUT)
            }
        };
        let connecting = (0..).zip(clients).map(|(number, client)| connect(dial(number), client));
        let mut connected = stream::iter(connecting).buffered(SETUP_CONCURRENCY);
        while let Some(idle) = connected.next().await {
            let idle = idle.context("cannot connect an idle client")?;
            let alive = alive.clone();
            alive.fetch_add(1, Ordering::Relaxed);
            tasks.spawn(async move {
                idle.await;
                alive.fetch_sub(1, Ordering::Relaxed);
            });
            bar.inc(1);
        }
        bar.finish_and_clear();
        Ok(Self { alive, _tasks: tasks })
    }

    /// Returns the number of clients that are still connected.
    pub(crate) fn alive(&self) -> u32 {
        self.alive.load(Ordering::Relaxed)
    }
}

/// Connects a simulated radio over MQTT. Retries until the timeout if the cluster rejects the
/// connection because it is busy.
async fn connect_radio_with_retry(
    dial: DialOptions,
    number: u32,
) -> Result<RadioClient, WireError> {
    let deadline = Instant::now() + dial.timeout;
    loop {
        match RadioClient::connect(dial.clone(), number).await {
            Err(WireError::UnexpectedResponse { .. }) if Instant::now() < deadline => {
                sleep(RECONNECT_BACKOFF).await
            }
            connected => return connected,
        }
    }
}

/// The loopback source addresses of a set of idle clients.
#[derive(Clone, Copy, Debug)]
struct SourceAddrs {
    /// The values of `x` and `y` in the source addresses `127.x.y.*`.
    network: [u8; 2],
}

impl SourceAddrs {
    /// Picks a random loopback subnet that no node uses. Each set of clients needs a new subnet,
    /// because the ports of earlier connections stay in `TIME_WAIT` for a minute.
    fn random() -> Self {
        let mut rng = rand::rng();
        Self { network: [rng.random_range(64..=250), rng.random()] }
    }

    /// Returns the source IP address for the connection with this number. Connections use several
    /// addresses, because each address has only tens of thousands of ephemeral ports.
    fn for_connection(self, number: u32) -> IpAddr {
        let [second, third] = self.network;
        IpAddr::V4(Ipv4Addr::new(
            127,
            second,
            third,
            2 + (number / CONNECTIONS_PER_SOURCE_IP) as u8,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fifty_thousand_connections_use_fifty_source_addresses() {
        let sources = SourceAddrs { network: [64, 7] };
        let addresses: std::collections::BTreeSet<_> =
            (0..50_000).map(|n| sources.for_connection(n)).collect();
        assert_eq!(addresses.len(), 50);
        assert_eq!(
            sources.for_connection(CONNECTIONS_PER_SOURCE_IP),
            IpAddr::V4(Ipv4Addr::new(127, 64, 7, 3))
        );
        assert!(SourceAddrs::random().for_connection(0).is_loopback());
    }
}
