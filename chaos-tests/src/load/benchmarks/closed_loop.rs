//! Closed-loop throughput benchmark. A fixed number of sent messages wait for a response at all
//! times. Whenever the relay accepts a message, the benchmark sends the next one.

use anyhow::Result;

use crate::load::{
    report::LoadReport,
    target::TargetCluster,
    traffic::{LoadModel, LoadProfile, TrafficConfig},
};

/// The parameters of a closed-loop run.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The total number of messages to keep in flight.
    pub in_flight: u32,
    /// The number of sending devices. At most `in_flight` devices are used.
    pub senders: u32,
    /// The transport, mailboxes, message size and duration.
    pub traffic: TrafficConfig,
}

/// Runs the closed-loop benchmark.
///
/// # Errors
/// Returns an error if a connection fails or a message is lost, duplicated or reordered.
pub async fn run(target: &TargetCluster, params: Params) -> Result<LoadReport> {
    let Params { in_flight, senders, traffic } = params;
    let senders = senders.min(in_flight);
    LoadReport::measure(
        target,
        LoadProfile { mode: LoadModel::Closed, load: in_flight, senders, traffic },
    )
    .await
}
