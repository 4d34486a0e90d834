//! MQTT over WebSocket (MQTT 5, section 6), for phones and bridges behind HTTP-only proxies.

use std::{future::pending, sync::Arc, time::Duration};

use heliograph_server::{MemoryReservation, Problem, UpgradeRequest};
use heliograph_websocket::{Protocol, Tunnel, WebSocketConfig};

use super::{SessionRegistry, connection::run_connection, link::MqttPeer};

/// The WebSocket subprotocol that phones request by default, at `PATH`.
pub(crate) const SUBPROTOCOL: &str = "mqtt";
pub(crate) const PATH: &str = "/mqtt";
/// Maximum WebSocket message size. One message can hold several MQTT packets, all of them small.
const MAX_MESSAGE_BYTES: usize = 16 * 1024;

/// Returns the settings for WebSocket connections that carry MQTT. The MQTT session, not the
/// WebSocket layer, disconnects idle clients.
pub(crate) fn config() -> WebSocketConfig {
    WebSocketConfig {
        max_message_bytes: MAX_MESSAGE_BYTES,
        message_timeout: Duration::from_secs(30),
        ..WebSocketConfig::default()
    }
}

/// Runs an MQTT session over a WebSocket connection. The gateway always needs a password, even on a
/// trusted network, because the peer may be a proxy that forwards any client.
pub(crate) fn accept(
    registry: &Arc<SessionRegistry>,
    upgrade: UpgradeRequest<'_>,
) -> Result<Box<dyn Protocol>, Problem> {
    let peer = MqttPeer { address: None, client_addr: upgrade.client_addr };
    Ok(Box::new(tunnel(Arc::clone(registry), peer, upgrade.budget.reservation())))
}

pub(super) fn tunnel(
    registry: Arc<SessionRegistry>,
    peer: MqttPeer,
    reservation: MemoryReservation,
) -> Tunnel {
    let mut buffer_reservation = reservation.budget().reservation();
    let peer = Box::new(peer);
    let serve = |pipe| async move {
        // Pass a drain signal that never fires. When the cluster node drains, the WebSocket layer
        // closes the connection.
        run_connection(Box::new(pipe), peer, registry, reservation, Box::pin(pending())).await;
    };
    // MQTT packets need not align with WebSocket message boundaries.
    let frame_len = |bytes: &[u8]| (!bytes.is_empty()).then_some(bytes.len());
    Tunnel::new(serve, frame_len, move |bytes| buffer_reservation.try_resize(bytes).is_ok())
        .drain_input_on_close()
}
