//! The gateway radio's link to an MQTT server, either direct or through a proxy application.

use std::time::Duration;

use bytes::Bytes;
use heliograph_mesh_wire::{
    Packet,
    stream::{FromRadioPayload, KnownNode},
};

/// Number of messages that a radio buffers while disconnected. The oldest is dropped first.
pub(crate) const MAX_BACKLOG_LEN: usize = 16;

/// An event received on the gateway's link.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LinkEvent {
    Connected,
    /// The application requested the configuration, with this request id.
    ConfigRequest(u32),
    Rejected(ConnectRejection),
    Envelope(Bytes),
    /// The application requested that this packet be sent.
    SendRequest(Packet),
    /// The connection processed an incoming message by itself, so the simulator has nothing to do.
    Handled,
    /// The peer timed out, sent invalid data or disconnected.
    Closed,
}

/// The simulated gateway radio's connection to the outside, as a protocol state machine. The other
/// end is an MQTT server, or an application that forwards MQTT messages for the radio.
pub(crate) trait Link: Send {
    /// Notifies the link that its socket has opened.
    fn on_connected(&mut self, now: Duration);

    /// Notifies the link that its socket has closed.
    fn on_disconnected(&mut self);

    /// Discards everything that a radio loses when it restarts. Returns `true` if the restart closed
    /// a connection.
    fn on_restart(&mut self) -> bool;

    /// Buffers bytes read from the socket.
    fn handle_input(&mut self, bytes: &[u8]);

    /// Takes the bytes that must be written to the socket.
    fn take_output(&mut self) -> Vec<u8>;

    /// Publishes an envelope, or buffers it until the link is connected.
    fn publish(&mut self, topic: String, envelope: Bytes, now: Duration);

    /// Sends a message to the application that is connected to the radio, or buffers the message
    /// until the application is ready. Does nothing if the radio connects directly to an MQTT
    /// server.
    fn send_to_app(&mut self, _: FromRadioPayload) {}

    /// Responds to [`LinkEvent::ConfigRequest`]. `nodes` is the node database, starting with the
    /// radio's own entry.
    fn send_config(&mut self, _config_id: u32, _nodes: Vec<KnownNode>) {}

    /// Returns the time at which [`Link::poll_event`] must next be called.
    fn deadline(&self) -> Option<Duration>;

    /// Processes buffered input and timers, and returns the next event, if any.
    fn poll_event(&mut self, now: Duration) -> Option<LinkEvent>;
}

/// The reason for a rejected MQTT connection, from the CONNACK return code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectRejection {
    /// The server rejected the client id (return code 2).
    #[error("the server rejected the radio's client id")]
    IdentifierRejected,
    /// The server is unavailable (return code 3).
    #[error("the server is temporarily unavailable")]
    Unavailable,
    /// The username or password is wrong (return code 4).
    #[error("the user name or password is wrong")]
    BadCredentials,
    /// The client is not authorized (return code 5).
    #[error("the radio is not authorized to connect to this server")]
    NotAuthorized,
    /// The server rejected the connection with a CONNACK return code that has no variant of its own
    /// (any code except 2 to 5). The error message assumes that the server does not support the
    /// radio's MQTT version.
    #[error("the server does not support the radio's MQTT version")]
    Protocol,
}
