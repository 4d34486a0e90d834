//! Real-time delivery to devices over WebSocket and Server-Sent Events.

mod attached;
mod connection;
mod frames;
mod handshake;
mod send_queue;
mod shared;
mod signals;
pub(crate) mod sse;

use std::sync::Arc;

use heliograph_server::{Problem, UpgradeRequest};
use heliograph_websocket::Protocol;

use self::handshake::DeviceProtocol;
pub(crate) use self::shared::SocketService;

/// Accepts a WebSocket connection. The client authenticates in its first frame.
pub(crate) fn accept(
    service: &Arc<SocketService>,
    upgrade: UpgradeRequest<'_>,
) -> Result<Box<dyn Protocol>, Problem> {
    Ok(Box::new(DeviceProtocol::new(service, upgrade)))
}
