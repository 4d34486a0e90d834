//! Whether many idle connections make a load slower: with and without them, in turns.

use anyhow::{Result, ensure};
use serde::Serialize;

use super::closed_loop;
use crate::load::{
    generator::{
        fleet::register_devices,
        idle_clients::{Distribution, IdleClients},
    },
    report::{LoadReport, median},
    target::TargetCluster,
};

/// What to measure.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// Idle connections, over all nodes.
    pub connections: u32,
    /// Pairs of loads.
    pub runs: u32,
    /// The load.
    pub load: closed_loop::Params,
}

/// What came of it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct IdleOverheadReport {
    /// Idle connections.
    pub connections: u32,
    /// Messages accepted a second without them: the median.
    pub without: f64,
    /// With them.
    pub with: f64,
    /// The rate with them against that without.
    pub ratio: f64,
    /// The loads: without, with, and so on.
    pub loads: Vec<LoadReport>,
}

/// Measures.
///
/// # Errors
/// When a device cannot be registered or connected, a connection is lost, or a load fails.
pub async fn run(target: &TargetCluster, params: Params) -> Result<IdleOverheadReport> {
    let endpoints = target.endpoints();
    let idle_devices = register_devices(endpoints, "beside", params.connections).await?;
    let mut loads = Vec::new();
    for run in 1..=params.runs {
        eprintln!("round {run} of {}", params.runs);
        loads.push(closed_loop::run(target, params.load).await?);
        let idle_clients =
            IdleClients::connect_devices(endpoints, Distribution::All, idle_devices.clone())
                .await?;
        loads.push(closed_loop::run(target, params.load).await?);
        let alive = idle_clients.alive();
        ensure!(alive == params.connections, "{alive} idle connections are left");
    }
    let rates = |first| loads.iter().skip(first).step_by(2).map(|load| load.accepted_per_second);
    let (without, with) = (median(rates(0)), median(rates(1)));
    Ok(IdleOverheadReport {
        connections: params.connections,
        without,
        with,
        ratio: with / without,
        loads,
    })
}
