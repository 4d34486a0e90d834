//! MQTT as Meshtastic nodes and the phones beside them speak it: a gateway signs in, tells what it hears, and is given
//! what it is to transmit. No broker: nobody gets what another one publishes.
//!
//! - `codec`: packets of MQTT 3.1.1 and 5 in one form. `topics`: what is published and subscribed to.
//! - `session`: what a connection does with packets; pure. `connection`: the task that owns the socket.
//! - `seats`: a gateway is connected once. `websocket`: the same connection within WebSocket.

mod codec;
mod connection;
#[cfg(test)]
mod connection_tests;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod session;
mod session_registry;
#[cfg(test)]
mod session_tests;
mod topics;
pub(crate) mod websocket;

use std::{fmt, net::IpAddr, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use heliograph_mesh_wire::{NodeNum, plaintext};
use heliograph_server::ClientAddr;
use zeroize::Zeroizing;

pub(crate) use connection::serve;
pub(crate) use session_registry::SessionRegistry;
#[cfg(test)]
pub(crate) use topics::SubscriptionOptions;
pub(crate) use topics::TopicFilters;

/// How a gateway signs in.
pub(crate) struct Login {
    /// The node's id, with more around it where a phone connects for it.
    pub(crate) client_id: String,
    /// Empty where none was sent.
    pub(crate) username: String,
    /// Empty where none was sent.
    pub(crate) password: Zeroizing<String>,
    /// Where it comes from.
    pub(crate) peer: MqttPeer,
}

/// The remote end of an MQTT connection.
#[derive(Clone, Copy)]
pub(crate) struct MqttPeer {
    /// The address to compare with the trusted networks. `None` over WebSocket, which always needs
    /// a password.
    pub(crate) address: Option<IpAddr>,
    /// The client's network, for rate limits.
    pub(crate) client_addr: ClientAddr,
}

#[cfg(test)]
impl MqttPeer {
    fn loopback() -> Self {
        Self { address: None, client_addr: IpAddr::from([127, 0, 0, 1]).into() }
    }
}

impl Login {
    /// The node that signs in: its id stands in the client id or in the user name. Where both have one they must be
    /// the same, or a password of one node would open the door for another.
    pub(crate) fn node_number(&self) -> Option<NodeNum> {
        match (find_node_id(&self.client_id), find_node_id(&self.username)) {
            (Some(from_client_id), Some(from_username)) if from_client_id != from_username => None,
            (from_client_id, from_username) => from_client_id.or(from_username),
        }
    }
}

/// The first node id in a text, with no digit of another number behind it.
fn find_node_id(text: &str) -> Option<NodeNum> {
    text.match_indices('!').find_map(|(index, _)| {
        let is_terminated = !text.as_bytes().get(index + 9).is_some_and(u8::is_ascii_hexdigit);
        let node: Option<NodeNum> = text.get(index..index + 9)?.parse().ok();
        node.filter(|node| is_terminated && node.is_unicast())
    })
}

/// Who it is reaches no log.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Login(…)")
    }
}

/// Why a gateway may not come in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoginError {
    /// A wrong name or password. Phones ask their user then, and try no more by themselves.
    BadCredentials,
    /// The cluster is unavailable, or too many logins have failed. Radios retry after 30 s.
    Unavailable,
}

/// Who lets gateways in.
pub(crate) trait Authenticator: Send + Sync + 'static {
    /// Lets a gateway in. It waits 15 seconds for an answer.
    fn authenticate_gateway(
        &self,
        login: Login,
    ) -> BoxFuture<'_, Result<Arc<dyn GatewayLink>, LoginError>>;
}

/// A gateway that is connected. Dropped when its connection ends.
pub(crate) trait GatewayLink: Send + Sync + 'static {
    /// Something that it published in its own name, under a topic with its own id. Answered once it is
    /// safe; only then the gateway is told so.
    fn on_publish(&self, published: GatewayPublish) -> BoxFuture<'_, ()>;

    /// What it asks for, which has changed.
    fn on_filters_changed(&self, filters: TopicFilters);

    /// The next envelope for the radio, when it is time for it, of what it asks for. What was given out is not given out
    /// again on this connection. Cancel-safe.
    fn next_downlink(&self) -> BoxFuture<'_, Downlink>;

    /// The gateway has taken that one.
    fn on_downlink_acked(&self, id: u64) -> BoxFuture<'_, ()>;
}

/// What a gateway published.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum GatewayPublish {
    /// Something that it heard.
    Envelope(Bytes),
    /// A text that was written to it.
    Text(plaintext::InboundText),
    /// What became of a text that it sent in its own name.
    TextStatus(plaintext::TextStatus),
}

/// Something for a gateway.
#[derive(Clone)]
pub(crate) struct Downlink {
    /// By which [`GatewayLink::on_downlink_acked`] names it.
    pub(crate) id: u64,
    /// `…/2/e/{channel}/{sender}`; what stands before is replaced by what the gateway has there. Texts that it sends in
    /// its own name are under [`plaintext::OUTBOUND_TOPIC_PREFIX`].
    pub(crate) topic: String,
    /// What it is to transmit.
    pub(crate) payload: Bytes,
    /// Whether to tell when it has taken it. Without, it may get lost.
    pub(crate) needs_ack: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(client_id: &str, username: &str) -> Option<u32> {
        let password = Zeroizing::default();
        let login = Login {
            client_id: client_id.into(),
            username: username.into(),
            password,
            peer: MqttPeer::loopback(),
        };
        login.node_number().map(|node| node.0)
    }

    #[test]
    fn node_id_is_parsed_from_client_id_or_username() {
        assert_eq!(node("!a1b2c3d4", ""), Some(0xa1b2_c3d4));
        assert_eq!(node("!a1b2c3d4", "meshdev"), Some(0xa1b2_c3d4));
        let phone = "MeshtasticAndroidMqttProxy-!a1b2c3d4-5f0c88aa-1111-2222";
        assert_eq!(node(phone, ""), Some(0xa1b2_c3d4));
        assert_eq!(node("anything", "!a1b2c3d4"), Some(0xa1b2_c3d4));
        assert_eq!(node("hey! it is !a1b2c3d4", ""), Some(0xa1b2_c3d4));
        assert_eq!(node("!a1b2c3d4", "!a1b2c3d4"), Some(0xa1b2_c3d4));
        assert_eq!(node("!a1b2c3d4", "!a1b2c3d5"), None, "whose password is it?");
        for invalid in
            ["", "!", "!a1b2c3d", "!a1b2c3d4e", "a1b2c3d4", "!ffffffff", "!00000003", "!é1b2c3d4"]
        {
            assert_eq!(node(invalid, ""), None, "{invalid}");
        }
    }
}
