//! MQTT within binary messages of WebSocket (MQTT 5, section 6): for phones and bridges behind proxies that let
//! nothing else through.

use std::{future::pending, sync::Arc, time::Duration};

use heliograph_server::{MemoryReservation, Problem, UpgradeRequest};
use heliograph_websocket::{Protocol, Tunnel, WebSocketConfig};

use super::{MqttPeer, SessionRegistry, connection::run_connection};

/// The sub-protocol's name, and where it is spoken: what phones try by themselves.
pub(crate) const SUBPROTOCOL: &str = "mqtt";
pub(crate) const PATH: &str = "/mqtt";
/// The largest message: clients may put as many packets into one as they like, and none of theirs is large.
const MAX_MESSAGE_BYTES: usize = 16 * 1024;

/// WebSocket as MQTT needs it. Gateways that are silent for long are the session's business.
pub(crate) fn config() -> WebSocketConfig {
    WebSocketConfig {
        max_message_bytes: MAX_MESSAGE_BYTES,
        message_timeout: Duration::from_secs(30),
        ..WebSocketConfig::default()
    }
}

/// Speaks MQTT on a WebSocket. Whoever comes so has a password, wherever it comes from: the address may be that of a
/// proxy, which is everybody's.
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
        // The WebSocket is told when it has to go.
        run_connection(Box::new(pipe), peer, registry, reservation, Box::pin(pending())).await;
    };
    // Packets may begin and end anywhere.
    let frame_len = |bytes: &[u8]| (!bytes.is_empty()).then_some(bytes.len());
    Tunnel::new(serve, frame_len, move |bytes| buffer_reservation.try_resize(bytes).is_ok())
        .drain_input_on_close()
}
