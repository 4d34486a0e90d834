//! MOSA over WebSocket: one device's connection.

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

/// Takes a connection in: who it is, its first frame says.
pub(crate) fn accept_json(
    gateway: &Arc<Gateway>,
    upgrade: UpgradeRequest<'_>,
) -> Result<Box<dyn Protocol>, Problem> {
    Ok(Box::new(DeviceProtocol::new(gateway, upgrade, false)))
}

/// The same where frames are MessagePack.
pub(crate) fn accept_msgpack(
    gateway: &Arc<Gateway>,
    upgrade: UpgradeRequest<'_>,
) -> Result<Box<dyn Protocol>, Problem> {
    Ok(Box::new(DeviceProtocol::new(gateway, upgrade, true)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With tokio's task and socket, the subscription and the kernel's share this keeps an idle
    /// connection below 4 KiB; the measurement is in the tests of this crate.
    #[test]
    fn idle_connection_state_fits_size_limits() {
        assert!(size_of::<DeviceProtocol>() <= 96);
        assert!(size_of::<connection::DeviceConnection>() <= 384);
    }
}
