//! Connections that do nothing but ping, or answer Pings.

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
use rand::Rng as _;
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::fleet::{REQUEST_TIMEOUT, SETUP_CONCURRENCY, register_devices};
use crate::{
    fd_limit,
    load::target::TargetCluster,
    wire::{AckMode, ClientEndpoint, Device, DialOptions, RadioClient, WireError, WsClient},
};

/// Connections from one source address: well below the 28,000 ports it has.
const CONNECTIONS_PER_SOURCE_IP: u32 = 10_000;

/// After which a radio comes again that was not let in.
const RECONNECT_BACKOFF: Duration = Duration::from_secs(1);

/// Where the connections of a crowd go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Distribution {
    /// All to the first node.
    First,
    /// To all nodes in turn.
    All,
}

/// Who connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum ClientKind {
    /// Devices, by WebSocket.
    Devices,
    /// Radios, by MQTT.
    Radios,
}

/// Idle connections, until it is dropped.
#[derive(Debug)]
pub struct IdleClients {
    alive: Arc<AtomicU32>,
    _tasks: JoinSet<()>,
}

impl IdleClients {
    /// So many devices, connected over all nodes of a cluster.
    ///
    /// # Errors
    /// When one cannot be registered or connected.
    pub async fn register_and_connect(target: &TargetCluster, connections: u32) -> Result<Self> {
        let endpoints = target.endpoints();
        let devices = register_devices(endpoints, "beside", connections).await?;
        Self::connect_devices(endpoints, Distribution::All, devices).await
    }

    /// Connects each device; answers when all are connected.
    pub(crate) async fn connect_devices(
        endpoints: &[ClientEndpoint],
        distribution: Distribution,
        devices: Vec<Device>,
    ) -> Result<Self> {
        let connect = async |dial, device: Device| {
            let mut socket = WsClient::connect(dial, &device.api_key, AckMode::Explicit).await?;
            // Only the end of the connection ends this.
            Ok(async move { while socket.next_text().await.is_ok() {} })
        };
        Self::connect_all(endpoints, distribution, devices, connect).await
    }

    /// Connects the radio of each number to the ports for radios; answers when all are connected.
    pub(crate) async fn connect_radios(
        endpoints: &[ClientEndpoint],
        distribution: Distribution,
        numbers: Vec<u32>,
    ) -> Result<Self> {
        let connect =
            async |dial, number| Ok(connect_radio_with_retry(dial, number).await?.keep_alive());
        Self::connect_all(endpoints, distribution, numbers, connect).await
    }

    /// Has the radio of each number be there once, a few at a time: what many take at once a node may keep.
    pub(crate) async fn preregister_radios(
        endpoints: &[ClientEndpoint],
        distribution: Distribution,
        numbers: Vec<u32>,
    ) -> Result<()> {
        let connect =
            async |dial, number| connect_radio_with_retry(dial, number).await.map(|_| async {});
        Self::connect_all(endpoints, distribution, numbers, connect).await.map(drop)
    }

    /// Connects everybody, and holds them until the connection ends.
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
            let idle = idle.context("one could not connect")?;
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

    /// How many are still connected.
    pub(crate) fn alive(&self) -> u32 {
        self.alive.load(Ordering::Relaxed)
    }
}

/// Connects a radio, which comes again where the cluster has no time for it.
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

/// Where the connections of a crowd come from.
#[derive(Clone, Copy, Debug)]
struct SourceAddrs {
    /// The two numbers in the middle of their addresses.
    network: [u8; 2],
}

impl SourceAddrs {
    /// Others for each crowd: the ports of the one before are not free for a minute after it. None
    /// of them is a node's.
    fn random() -> Self {
        let mut rng = rand::rng();
        Self { network: [rng.random_range(64..=250), rng.random()] }
    }

    /// Of the connection with this number: one address has only some tens of thousands of ports.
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
    fn fifty_thousand_connections_use_five_source_addresses() {
        let sources = SourceAddrs { network: [64, 7] };
        let addresses: std::collections::BTreeSet<_> =
            (0..50_000).map(|n| sources.for_connection(n)).collect();
        assert_eq!(addresses.len(), 5);
        assert_eq!(
            sources.for_connection(CONNECTIONS_PER_SOURCE_IP),
            IpAddr::V4(Ipv4Addr::new(127, 64, 7, 3))
        );
        assert!(SourceAddrs::random().for_connection(0).is_loopback());
    }
}
