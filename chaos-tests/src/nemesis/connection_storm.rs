//! A fault in which many extra clients connect at the same time, and reconnect whenever they are
//! disconnected (a connection storm).

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use rand::RngExt as _;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::{
    text::format_duration,
    wire::{
        AckMode, ClientEndpoint, Device, DialOptions, WsClient, registration::register_devices,
    },
};

/// The timeout of one connection attempt. It is long because all clients connect at the same time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for all clients to connect. A debug build on a busy machine accepts about 50 per
/// second.
const ALL_CONNECTED_TIMEOUT: Duration = Duration::from_secs(150);
/// The maximum backoff between connection attempts, in milliseconds.
const MAX_BACKOFF_MS: u64 = 1000;
/// The interval between checks of the number of connected clients.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of clients that share one source IP address.
const CLIENTS_PER_IP: usize = 100;
/// The number of source addresses used in each /24 subnet.
const HOSTS_PER_SUBNET: usize = 250;

#[derive(Debug, Default)]
struct Counters {
    /// The number of clients that are currently connected.
    connected: AtomicU32,
    /// The total number of successful connection attempts by all clients, including reconnections.
    connects: AtomicU32,
}

/// The clients of a running connection storm.
#[derive(Debug)]
pub(super) struct ConnectionStorm {
    clients: u32,
    counters: Arc<Counters>,
    cancel: CancellationToken,
    tasks: JoinSet<()>,
}

impl ConnectionStorm {
    /// Registers `clients` devices, connects them all and waits until they are connected.
    pub(super) async fn start(nodes: &[SocketAddr], clients: u32) -> Result<Self> {
        let name = format!("storm-{:08x}", rand::random::<u32>());
        let endpoints: Vec<ClientEndpoint> =
            nodes.iter().copied().map(ClientEndpoint::plain).collect();
        let devices = register_devices(&endpoints, &name, clients).await?;
        let counters = Arc::new(Counters::default());
        let mut tasks = JoinSet::new();
        let cancel = CancellationToken::new();
        for (index, device) in devices.into_iter().enumerate() {
            let client = run_client(nodes.to_vec(), index, device, counters.clone());
            let cancel = cancel.clone();
            tasks.spawn(async move {
                let _stopped: Option<()> = cancel.run_until_cancelled(client).await;
            });
        }
        let storm = Self { clients, counters, cancel, tasks };
        storm.wait_all_connected().await?;
        Ok(storm)
    }

    /// Waits until all clients are connected.
    pub(super) async fn wait_all_connected(&self) -> Result<()> {
        let started_at = Instant::now();
        while self.connected() < self.clients {
            let (connected, clients) = (self.connected(), self.clients);
            ensure!(
                started_at.elapsed() < ALL_CONNECTED_TIMEOUT,
                "only {connected} of {clients} clients are connected after {}",
                format_duration(ALL_CONNECTED_TIMEOUT)
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the number of clients that are currently connected.
    pub(super) fn connected(&self) -> u32 {
        self.counters.connected.load(Ordering::Relaxed)
    }

    /// Returns the total number of reconnections.
    pub(super) fn reconnects(&self) -> u32 {
        self.counters.connects.load(Ordering::Relaxed).saturating_sub(self.clients)
    }

    /// Disconnects all clients.
    pub(super) async fn stop(mut self) {
        self.cancel.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Returns a client's source address. Several are needed because each address has only tens of
/// thousands of ephemeral ports.
fn source_ip(index: usize) -> IpAddr {
    let address = index / CLIENTS_PER_IP;
    let [third, last] = [address / HOSTS_PER_SUBNET, 1 + address % HOSTS_PER_SUBNET];
    IpAddr::V4(Ipv4Addr::new(127, 30, third as u8, last as u8))
}

async fn run_client(nodes: Vec<SocketAddr>, index: usize, device: Device, counters: Arc<Counters>) {
    for attempt in index..usize::MAX {
        let node = nodes[attempt % nodes.len()];
        let dial = DialOptions {
            source: Some(source_ip(index)),
            ..DialOptions::new(node, CONNECT_TIMEOUT)
        };
        if let Ok(mut socket) = WsClient::connect(dial, &device.api_key, AckMode::Pong).await {
            counters.connected.fetch_add(1, Ordering::Relaxed);
            counters.connects.fetch_add(1, Ordering::Relaxed);
            // Read and discard messages until the connection closes.
            while socket.next_text().await.is_ok() {}
            counters.connected.fetch_sub(1, Ordering::Relaxed);
        }
        let backoff_ms = rand::rng().random_range(0..=MAX_BACKOFF_MS);
        sleep(Duration::from_millis(backoff_ms)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_thousand_clients_use_fifty_source_ips() {
        let addresses: std::collections::BTreeSet<_> = (0..5_000).map(source_ip).collect();
        assert_eq!(addresses.len(), 50);
        assert_eq!(source_ip(25_000), IpAddr::V4(Ipv4Addr::new(127, 30, 1, 1)));
    }
}
