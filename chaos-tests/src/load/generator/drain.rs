//! Drains a [`Prefill`] backlog: its recipients connect over WebSocket, and receive and acknowledge
//! all of their messages.

use std::{collections::HashSet, ops::ControlFlow, sync::Arc, time::Duration};

use anyhow::Result;
use tokio::{sync::Semaphore, task::JoinSet, time::sleep};

use super::{fleet::REQUEST_TIMEOUT, prefill::Prefill, recipient::receive_ws};
use crate::{
    fd_limit,
    load::{
        histogram::{LatencyHistogram, LatencySummary},
        progress::{PhaseReport, Progress},
    },
    wire::{AckMode, ClientEndpoint, Device, WireError, WsClient},
};

/// The average backoff before a device reconnects. It equals the relay's usual `Retry-After` value.
const RECONNECT_BACKOFF: Duration = Duration::from_secs(1);

/// A backlog that its recipients have received completely.
pub(crate) struct Drained {
    /// The rate at which messages were received, and the failed connections.
    pub(crate) report: PhaseReport,
    /// The time from the start until a device had the connection on which it finished.
    pub(crate) connected: LatencySummary,
    /// The connections, which stay open so that the nodes can read the last acknowledgements.
    _sockets: Vec<WsClient>,
}

/// Receives the backlog of `prefill`, with at most `concurrency` of its `recipients` receiving at
/// the same time. Fails if a message does not arrive.
pub(crate) async fn run(
    prefill: Prefill,
    recipients: Vec<(Device, ClientEndpoint)>,
    concurrency: u32,
) -> Result<Drained> {
    fd_limit::check_capacity(prefill.mailboxes)?;
    let progress = Progress::start("messages received", prefill.messages);
    let permits = Arc::new(Semaphore::new(concurrency as usize));
    let mut tasks = JoinSet::new();
    for (number, (device, endpoint)) in (0..).zip(recipients) {
        let (progress, permits) = (progress.clone(), permits.clone());
        tasks.spawn(async move {
            let _permit = permits.acquire().await?;
            receive_all(&device, &endpoint, prefill.message_ids(number).collect(), &progress).await
        });
    }
    let (report, connections) = progress.join(tasks).await?;
    let (sockets, times): (Vec<_>, Vec<_>) = connections.into_iter().unzip();
    let connected = LatencyHistogram::default();
    times.into_iter().for_each(|time| connected.record(time));
    Ok(Drained { report, connected: connected.summary(), _sockets: sockets })
}

/// Receives the messages with the ids in `missing`, and reconnects after each failure. Returns the
/// last connection and the time at which it was authenticated. The caller is responsible for the
/// timeout.
async fn receive_all(
    device: &Device,
    endpoint: &ClientEndpoint,
    mut missing: HashSet<String>,
    progress: &Progress,
) -> Result<(WsClient, Duration)> {
    loop {
        let attempt = async {
            let dial = endpoint.dial_options(REQUEST_TIMEOUT);
            let mut socket = WsClient::connect(dial, &device.api_key, AckMode::Explicit).await?;
            let connected = progress.started.elapsed();
            let record = |id: &str, _seq| {
                if missing.remove(id) {
                    progress.advance();
                }
                if missing.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            receive_ws(&mut socket, record).await?;
            anyhow::Ok((socket, connected))
        };
        match attempt.await {
            Ok(connection) => return Ok(connection),
            Err(error) => progress.record_error(&error.downcast::<WireError>()?.label()),
        }
        sleep(RECONNECT_BACKOFF.mul_f64(rand::random_range(0.5..1.5))).await;
    }
}
