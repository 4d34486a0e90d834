//! MQTT within binary messages of WebSocket (MQTT 5, section 6): for phones and bridges behind proxies that let
//! nothing else through.

use std::{future::pending, sync::Arc, time::Duration};

use heliograph_server::{Claim, Problem, Upgrade};
use heliograph_websocket::{Config, Protocol, Tunnel};

use super::{Gates, Peer, connection::talk};

/// The sub-protocol's name, and where it is spoken: what phones try by themselves.
pub(crate) const SUBPROTOCOL: &str = "mqtt";
pub(crate) const PATH: &str = "/mqtt";
/// The largest message: clients may put as many packets into one as they like, and none of theirs is large.
const MESSAGE_BYTES_MAX: usize = 16 * 1024;

/// WebSocket as MQTT needs it. Gateways that are silent for long are the session's business.
pub(crate) fn config() -> Config {
    Config {
        message_bytes_max: MESSAGE_BYTES_MAX,
        message_timeout: Duration::from_secs(30),
        ..Config::default()
    }
}

/// Speaks MQTT on a WebSocket. Whoever comes so has a password, wherever it comes from: the address may be that of a
/// proxy, which is everybody's.
pub(crate) fn accept(
    gates: &Arc<Gates>,
    upgrade: Upgrade<'_>,
) -> Result<Box<dyn Protocol>, Problem> {
    let peer = Peer { address: None, source: upgrade.source };
    Ok(Box::new(tunnel(Arc::clone(gates), peer, upgrade.budget.claim())))
}

pub(super) fn tunnel(gates: Arc<Gates>, peer: Peer, claim: Claim) -> Tunnel {
    let mut held = claim.budget().claim();
    let peer = Box::new(peer);
    let serve = |pipe| async move {
        // The WebSocket is told when it has to go.
        talk(Box::new(pipe), peer, gates, claim, Box::pin(pending())).await;
    };
    // Packets may begin and end anywhere.
    let whole = |bytes: &[u8]| (!bytes.is_empty()).then_some(bytes.len());
    Tunnel::new(serve, whole, move |bytes| held.hold(bytes).is_ok()).heard_out()
}
