//! Measures the effect of idle connections on throughput, in alternating runs with and without
//! them.

use anyhow::{Result, ensure};
use serde::Serialize;

use super::closed_loop;
use crate::{
    load::{
        idle_clients::{Distribution, IdleClients},
        report::{LoadReport, median},
        target::TargetCluster,
    },
    wire::registration::register_devices,
};

/// The parameters of the idle overhead benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The total number of idle connections, spread over all nodes.
    pub connections: u32,
    /// The number of times that the benchmark measures throughput both without and with idle
    /// connections.
    pub runs: u32,
    /// The closed-loop load to run.
    pub load: closed_loop::Params,
}

/// The results of the idle overhead benchmark.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct IdleOverheadReport {
    /// The total number of idle connections, spread over all nodes.
    pub connections: u32,
    /// The median throughput without idle connections, in messages per second.
    pub without: f64,
    /// The median throughput with idle connections, in messages per second.
    pub with: f64,
    /// The throughput with idle connections divided by the throughput without.
    pub ratio: f64,
    /// The report of each throughput measurement. Measurements without idle connections alternate
    /// with measurements with idle connections.
    pub loads: Vec<LoadReport>,
}

/// Runs the idle overhead benchmark.
///
/// # Errors
/// Returns an error if a device cannot register or connect, an idle connection is lost, or a load
/// run fails.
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
        ensure!(
            alive == params.connections,
            "some idle connections were closed: only {alive} remain"
        );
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
