//! MQTT as Meshtastic nodes and the phones beside them speak it: a gateway signs in, tells what it hears, and is given
//! what it is to transmit. No broker: nobody gets what another one publishes.
//!
//! - `codec`: packets of MQTT 3.1.1 and 5 in one form. `topics`: what is published and subscribed to.
//! - `session`: what a connection does with packets; pure. `connection`: the task that owns the socket.
//! - `seats`: a gateway is connected once. `websocket`: the same connection within WebSocket.

mod codec;
mod connection;
#[cfg(test)]
mod connection_test;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod seats;
mod session;
#[cfg(test)]
mod session_test;
mod topics;
pub(crate) mod websocket;

use std::{fmt, net::IpAddr, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use heliograph_mesh_wire::{NodeNumber, documents};
use heliograph_server::Source;
use zeroize::Zeroizing;

pub(crate) use connection::serve;
pub(crate) use seats::Gates;
pub(crate) use topics::Filters;
#[cfg(test)]
pub(crate) use topics::Wish;

/// How a gateway signs in.
pub(crate) struct Login {
    /// The node's id, with more around it where a phone connects for it.
    pub(crate) client_id: String,
    /// Empty where none was sent.
    pub(crate) user: String,
    /// Empty where none was sent.
    pub(crate) password: Zeroizing<String>,
    /// Where it comes from.
    pub(crate) peer: Peer,
}

/// The remote end of an MQTT connection.
#[derive(Clone, Copy)]
pub(crate) struct Peer {
    /// The address to compare with the trusted networks. `None` over WebSocket, which always needs
    /// a password.
    pub(crate) address: Option<IpAddr>,
    /// The client's network, for rate limits.
    pub(crate) source: Source,
}

#[cfg(test)]
impl Peer {
    fn loopback() -> Self {
        Self { address: None, source: IpAddr::from([127, 0, 0, 1]).into() }
    }
}

impl Login {
    /// The node that signs in: its id stands in the client id or in the user name. Where both have one they must be
    /// the same, or a password of one node would open the door for another.
    pub(crate) fn node(&self) -> Option<NodeNumber> {
        match (node_within(&self.client_id), node_within(&self.user)) {
            (Some(one), Some(other)) if one != other => None,
            (one, other) => one.or(other),
        }
    }
}

/// The first node id in a text, with no digit of another number behind it.
fn node_within(text: &str) -> Option<NodeNumber> {
    text.match_indices('!').find_map(|(at, _)| {
        let is_over = !text.as_bytes().get(at + 9).is_some_and(u8::is_ascii_hexdigit);
        let node: Option<NodeNumber> = text.get(at..at + 9)?.parse().ok();
        node.filter(|node| is_over && node.is_one_node())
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
pub(crate) enum Refused {
    /// A wrong name or password. Phones ask their user then, and try no more by themselves.
    BadLogin,
    /// The cluster is unavailable, or too many logins have failed. Radios retry after 30 s.
    Unavailable,
}

/// Who lets gateways in.
pub(crate) trait Gatekeeper: Send + Sync + 'static {
    /// Lets a gateway in. It waits 15 seconds for an answer.
    fn admit(&self, login: Login) -> BoxFuture<'_, Result<Arc<dyn Link>, Refused>>;
}

/// A gateway that is connected. Dropped when its connection ends.
pub(crate) trait Link: Send + Sync + 'static {
    /// Something that it published in its own name, under a topic with its own id. Answered once it is
    /// safe; only then the gateway is told so.
    fn heard(&self, published: Published) -> BoxFuture<'_, ()>;

    /// What it asks for, which has changed.
    fn asks(&self, asked: Filters);

    /// The next envelope for the radio, when it is time for it, of what it asks for. What was given out is not given out
    /// again on this connection. Cancel-safe.
    fn next(&self) -> BoxFuture<'_, Downlink>;

    /// The gateway has taken that one.
    fn taken(&self, id: u64) -> BoxFuture<'_, ()>;
}

/// What a gateway published.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Published {
    /// Something that it heard.
    Envelope(Bytes),
    /// A text that was written to it.
    Text(documents::Inbound),
    /// What became of a text that it sent in its own name.
    Outcome(documents::Status),
}

/// Something for a gateway.
#[derive(Clone)]
pub(crate) struct Downlink {
    /// By which [`Link::taken`] names it.
    pub(crate) id: u64,
    /// `…/2/e/{channel}/{sender}`; what stands before is replaced by what the gateway has there. Texts that it sends in
    /// its own name are under [`documents::OUTBOUND`].
    pub(crate) topic: String,
    /// What it is to transmit.
    pub(crate) payload: Bytes,
    /// Whether to tell when it has taken it. Without, it may get lost.
    pub(crate) needs_ack: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(client_id: &str, user: &str) -> Option<u32> {
        let password = Zeroizing::default();
        let login = Login {
            client_id: client_id.into(),
            user: user.into(),
            password,
            peer: Peer::loopback(),
        };
        login.node().map(|node| node.0)
    }

    #[test]
    fn a_login_names_its_node() {
        assert_eq!(node("!a1b2c3d4", ""), Some(0xa1b2_c3d4));
        assert_eq!(node("!a1b2c3d4", "meshdev"), Some(0xa1b2_c3d4));
        let phone = "MeshtasticAndroidMqttProxy-!a1b2c3d4-5f0c88aa-1111-2222";
        assert_eq!(node(phone, ""), Some(0xa1b2_c3d4));
        assert_eq!(node("anything", "!a1b2c3d4"), Some(0xa1b2_c3d4));
        assert_eq!(node("hey! it is !a1b2c3d4", ""), Some(0xa1b2_c3d4));
        assert_eq!(node("!a1b2c3d4", "!a1b2c3d4"), Some(0xa1b2_c3d4));
        assert_eq!(node("!a1b2c3d4", "!a1b2c3d5"), None, "whose password is it?");
        for none in
            ["", "!", "!a1b2c3d", "!a1b2c3d4e", "a1b2c3d4", "!ffffffff", "!00000003", "!é1b2c3d4"]
        {
            assert_eq!(node(none, ""), None, "{none}");
        }
    }
}
