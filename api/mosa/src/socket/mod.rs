//! Real-time delivery to devices over WebSocket and Server-Sent Events.

#[cfg(test)]
mod allocation_tests;
mod attached;
mod connection;
mod frames;
mod msgpack;
mod protocol;
mod send_queue;
mod sse;

use std::sync::Arc;

use heliograph_server::{Problem, UpgradeRequest};
use heliograph_websocket::Protocol;

use crate::gateway::Gateway;
use protocol::DeviceProtocol;

/// Accepts a WebSocket connection that uses JSON frames. The client authenticates in its first
/// frame.
pub(crate) fn accept_json(
    gateway: &Arc<Gateway>,
    upgrade: UpgradeRequest<'_>,
) -> Result<Box<dyn Protocol>, Problem> {
    Ok(Box::new(DeviceProtocol::new(gateway, upgrade, false)))
}

/// Accepts a WebSocket connection that uses MessagePack frames. The client authenticates in its
/// first frame.
pub(crate) fn accept_msgpack(
    gateway: &Arc<Gateway>,
    upgrade: UpgradeRequest<'_>,
) -> Result<Box<dyn Protocol>, Problem> {
    Ok(Box::new(DeviceProtocol::new(gateway, upgrade, true)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These size limits keep an idle connection under 4 KiB, including the Tokio task, the socket,
    /// the subscription and kernel memory. This crate's integration tests measure the total.
    #[test]
    fn idle_connection_state_fits_size_limits() {
        assert!(size_of::<DeviceProtocol>() <= 96);
        assert!(size_of::<connection::DeviceConnection>() <= 384);
    }
}
