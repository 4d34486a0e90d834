//! Measures the memory used by idle connections.

use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::RngExt as _;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::{
    load::{
        idle_clients::{ClientKind, Distribution, IdleClients},
        process_stats::ProcessStats,
        target::{SETTLE_DELAY, TargetCluster},
    },
    wire::{Device, TlsMode, registration::register_devices},
};

/// The parameters of the idle memory benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The number of connections, each from a different device or radio.
    pub connections: u32,
    /// The kind of client that connects.
    pub client_kind: ClientKind,
    /// The distribution of connections over the nodes.
    pub distribution: Distribution,
    /// The time for which the connections stay open before the benchmark measures memory. It should
    /// exceed the interval between keep-alive pings, so that every connection has been pinged.
    pub hold_time: Duration,
}

/// The results of the idle memory benchmark.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct IdleMemoryReport {
    /// The number of idle connections that the benchmark opened.
    pub connections: u32,
    /// The kind of client that connects.
    pub client_kind: ClientKind,
    /// Whether the connections went to the first node only or to all nodes.
    pub distribution: Distribution,
    /// The transport security: `plain` or `tls`.
    pub security: &'static str,
    /// The time taken to open the connections, in seconds.
    pub connect_seconds: f64,
    /// The time for which the connections were held, in seconds.
    pub held_seconds: f64,
    /// The number of idle connections that were still open at the end of the benchmark.
    pub alive: u32,
    /// The resident memory that one connection costs on the node that the client is connected to,
    /// in bytes.
    pub bytes_per_connection: f64,
    /// The resident memory in bytes that one connection costs on each node that the client is not
    /// connected to. `None` if the clients connected to all nodes.
    pub peer_bytes_per_connection: Option<f64>,
    /// The resource usage of each node before the benchmark registered any client.
    pub initial: Vec<ProcessStats>,
    /// The resource usage of each node after all registrations were written to disk, but before the
    /// clients connected.
    pub registered: Vec<ProcessStats>,
    /// The resource usage of each node while all idle connections were open.
    pub connected: Vec<ProcessStats>,
}

/// Opens the connections, holds them and measures the nodes' memory.
///
/// # Errors
/// Returns an error if a client cannot register or connect.
pub async fn run(target: &TargetCluster, params: Params) -> Result<IdleMemoryReport> {
    let initial = target.current_stats()?;
    let clients = RegisteredClients::register(target, params).await?;
    // Wait until the nodes have written the registrations to their databases. Otherwise, the memory
    // for that would be counted as memory for connections.
    sleep(SETTLE_DELAY).await;
    let registered = target.current_stats()?;
    let started = Instant::now();
    let idle_clients = match clients {
        RegisteredClients::Devices(devices) => {
            IdleClients::connect_devices(target.endpoints(), params.distribution, devices).await?
        }
        RegisteredClients::Radios(numbers) => {
            IdleClients::connect_radios(&target.mqtt_endpoints()?, params.distribution, numbers)
                .await?
        }
    };
    let connect_seconds = started.elapsed().as_secs_f64();
    sleep(params.hold_time).await;
    let connected = target.current_stats()?;
    let growth = resident_growth(&registered, &connected);
    let first = target.endpoints().first().context("the cluster has no nodes")?;
    let (at_holder, at_others) =
        bytes_per_connection(params.distribution, params.connections, &growth);
    Ok(IdleMemoryReport {
        connections: params.connections,
        client_kind: params.client_kind,
        distribution: params.distribution,
        security: match first.tls {
            TlsMode::Plain => "plain",
            TlsMode::Tls(_) => "tls",
        },
        connect_seconds,
        held_seconds: params.hold_time.as_secs_f64(),
        alive: idle_clients.alive(),
        bytes_per_connection: at_holder,
        peer_bytes_per_connection: at_others,
        initial,
        registered,
        connected,
    })
}

/// Devices or radios that are registered with the cluster but are not connected yet.
enum RegisteredClients {
    Devices(Vec<Device>),
    Radios(Vec<u32>),
}

impl RegisteredClients {
    /// Registers the devices or radios with the cluster. A radio is registered automatically on its
    /// first connection, so each radio connects once.
    async fn register(target: &TargetCluster, params: Params) -> Result<Self> {
        if params.client_kind == ClientKind::Devices {
            return Ok(Self::Devices(
                register_devices(target.endpoints(), "idle", params.connections).await?,
            ));
        }
        let first = rand::rng().random_range(1 << 16..1 << 31);
        let numbers: Vec<u32> = (first..).take(params.connections as usize).collect();
        IdleClients::preregister_radios(
            &target.mqtt_endpoints()?,
            params.distribution,
            numbers.clone(),
        )
        .await?;
        Ok(Self::Radios(numbers))
    }
}

/// Returns the growth in each node's resident memory, in bytes.
fn resident_growth(before: &[ProcessStats], after: &[ProcessStats]) -> Vec<f64> {
    let resident = |node: &ProcessStats| node.resident_bytes as f64;
    before.iter().zip(after).map(|(before, after)| resident(after) - resident(before)).collect()
}

/// Returns the memory growth per connection, in bytes. The first value is for the nodes that the
/// clients connected to. The second value is for the other nodes, if there are any.
fn bytes_per_connection(
    distribution: Distribution,
    connections: u32,
    growth: &[f64],
) -> (f64, Option<f64>) {
    let connections = f64::from(connections.max(1));
    match (distribution, growth) {
        (Distribution::First, [holder, others @ ..]) => {
            let mean = others.iter().sum::<f64>() / others.len().max(1) as f64;
            let others = (!others.is_empty()).then_some(mean / connections);
            (holder / connections, others)
        }
        _ => (growth.iter().sum::<f64>() / connections, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_per_connection_separates_connected_node_from_others() {
        let growth = [8_000.0, 2_000.0, 4_000.0];
        assert_eq!(bytes_per_connection(Distribution::First, 10, &growth), (800.0, Some(300.0)));
        assert_eq!(bytes_per_connection(Distribution::All, 10, &growth), (1_400.0, None));
        assert_eq!(bytes_per_connection(Distribution::First, 10, &growth[..1]), (800.0, None));
    }
}
