//! Guest calls in the simulated network. Each direction takes one sampled delay.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{Inner, state::Process};
use crate::{
    network::{GuestCallError, NodeId},
    quic::HANDSHAKE_TIMEOUT,
};

/// The generation of a second process with a running node's id. Other generations start at 1.
pub(super) const DUPLICATE_GENERATION: u64 = 0;

/// Sends `request` from the process `caller`, given as id and generation, to the node at `address`.
pub(super) async fn call(
    inner: Arc<Inner>,
    caller: (NodeId, u64),
    address: String,
    request: Bytes,
    deadline: Instant,
) -> Result<(NodeId, Bytes), GuestCallError> {
    let Some((node, process)) = travel(&inner, caller, &address).await else {
        sleep_until(deadline.min(Instant::now() + HANDSHAKE_TIMEOUT)).await;
        return Err(GuestCallError::NoResponse);
    };
    let exchange = async {
        let response = process.handler.guest_call(caller.0, request);
        let response = process.alive.run_until_cancelled(response).await??;
        travel(&inner, caller, &address).await?;
        Some((node, response))
    };
    timeout_at(deadline, exchange).await.ok().flatten().ok_or(GuestCallError::NoResponse)
}

/// Waits for one network delay. Returns the node at `address` if it and the caller are running and
/// can reach each other.
async fn travel(
    inner: &Inner,
    (from, generation): (NodeId, u64),
    address: &str,
) -> Option<(NodeId, Process)> {
    let delay = {
        let mut state = inner.state.lock();
        let to = state.addresses.get(address).copied().unwrap_or(from);
        state.sample_delay(from, to)
    };
    sleep(delay).await;
    let mut state = inner.state.lock();
    let to = *state.addresses.get(address)?;
    let is_running =
        generation == DUPLICATE_GENERATION || state.live_node(from, generation).is_some();
    if !is_running || state.is_blocked(from, to) || state.is_blocked(to, from) {
        return None;
    }
    let node = state.nodes.get(&to)?;
    Some((to, Process { handler: node.handler.clone()?, alive: node.alive.clone() }))
}
