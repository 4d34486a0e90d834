//! Idle connections: what memory they take.

use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::Rng as _;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::{
    load::{
        generator::{
            fleet::register_devices,
            idle_clients::{ClientKind, Distribution, IdleClients},
        },
        process_stats::ProcessStats,
        target::{SETTLE_DELAY, TargetCluster},
    },
    wire::{Device, TlsMode},
};

/// What to measure.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// How many connections, each of its own device or radio.
    pub connections: u32,
    /// Who connects.
    pub client_kind: ClientKind,
    /// Where to.
    pub distribution: Distribution,
    /// How long they are held before memory is read: longer than the pause between Pings, so that
    /// each connection has had one.
    pub hold_time: Duration,
}

/// A run with idle connections.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct IdleMemoryReport {
    /// How many.
    pub connections: u32,
    /// Who.
    pub who: ClientKind,
    /// Where to.
    pub at: Distribution,
    /// `plain` or `tls`.
    pub security: &'static str,
    /// How long it took to make them.
    pub connect_seconds: f64,
    /// How long they were held.
    pub held_seconds: f64,
    /// How many were still there at the end.
    pub alive: u32,
    /// More resident memory than before the connections at a node that holds them, for each that it
    /// holds.
    pub bytes_at_holder: f64,
    /// The same at a node that holds none of them, for each that there is; nothing where all hold.
    pub bytes_at_others: Option<f64>,
    /// The nodes before any of this run's devices was registered, or radios was there.
    pub fresh: Vec<ProcessStats>,
    /// With all of them known and on the disk, before the first connection that counts.
    pub registered: Vec<ProcessStats>,
    /// With all connections.
    pub connected: Vec<ProcessStats>,
}

/// Opens the connections, holds them, measures.
///
/// # Errors
/// When a device cannot be registered, or somebody cannot connect.
pub async fn run(target: &TargetCluster, params: Params) -> Result<IdleMemoryReport> {
    let initial = target.current_stats()?;
    let clients = RegisteredClients::register(target, params).await?;
    // What the database keeps of them once they are on the disk is none of a connection's memory.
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
    let first = target.endpoints().first().context("a cluster has a node")?;
    let (at_holder, at_others) =
        bytes_per_connection(params.distribution, params.connections, &growth);
    Ok(IdleMemoryReport {
        connections: params.connections,
        who: params.client_kind,
        at: params.distribution,
        security: match first.tls {
            TlsMode::Plain => "plain",
            TlsMode::Tls(_) => "tls",
        },
        connect_seconds,
        held_seconds: params.hold_time.as_secs_f64(),
        alive: idle_clients.alive(),
        bytes_at_holder: at_holder,
        bytes_at_others: at_others,
        fresh: initial,
        registered,
        connected,
    })
}

/// Those whom the cluster knows already.
enum RegisteredClients {
    Devices(Vec<Device>),
    Radios(Vec<u32>),
}

impl RegisteredClients {
    /// Registers devices; radios have been there once.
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

/// By how many bytes each node grew.
fn resident_growth(before: &[ProcessStats], after: &[ProcessStats]) -> Vec<f64> {
    let resident = |node: &ProcessStats| node.resident_bytes as f64;
    before.iter().zip(after).map(|(before, after)| resident(after) - resident(before)).collect()
}

/// Bytes a connection at those who hold them, and at the others.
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
