//! Open-loop latency benchmark. It sends messages at a fixed rate and does not wait for responses.
//!
//! Latency is measured from each message's scheduled send time. If the relay stalls, the latency
//! therefore rises for every message that was scheduled during the stall. This avoids the
//! measurement error known as coordinated omission.

use anyhow::Result;

use crate::load::{
    report::LoadReport,
    target::TargetCluster,
    traffic::{DEFAULT_SENDERS, LoadModel, LoadProfile, TrafficConfig},
};

/// The parameters of an open-loop run.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The send rate, in messages per second.
    pub rate: u32,
    /// The transport, mailboxes, message size and duration.
    pub traffic: TrafficConfig,
}

impl Params {
    pub(super) fn to_profile(self) -> LoadProfile {
        let Self { rate, traffic } = self;
        LoadProfile { mode: LoadModel::Open, load: rate, senders: DEFAULT_SENDERS, traffic }
    }
}

/// Runs the open-loop benchmark. If the cluster cannot sustain the rate, the report shows a lower
/// rate and a growing latency.
///
/// # Errors
/// Returns an error if a connection fails or a message is lost, duplicated or reordered.
pub async fn run(target: &TargetCluster, params: Params) -> Result<LoadReport> {
    LoadReport::measure(target, params.to_profile()).await
}
