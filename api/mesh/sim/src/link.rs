//! What leads from a radio to an MQTT server: a connection of its own, or an application at its cable.

use std::time::Duration;

use bytes::Bytes;
use heliograph_mesh_wire::{Packet, stream::FromRadioPayload};

use crate::ConnectRejection;

/// What a radio keeps for later while nobody takes it; the oldest goes first.
pub(crate) const MAX_BACKLOG_LEN: usize = 16;

/// What came over a line.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LinkEvent {
    Connected,
    Rejected(ConnectRejection),
    Envelope(Bytes),
    /// An application wants this sent.
    SendRequest(Packet),
    /// Something else, which needs nothing.
    Handled,
    /// The other end said nothing for too long, or nonsense, or goodbye.
    Closed,
}

/// See the module.
pub(crate) trait Link: Send {
    /// Its socket is open.
    fn on_connected(&mut self, now: Duration);

    /// Its socket is gone.
    fn on_disconnected(&mut self);

    /// Takes what came from the socket.
    fn handle_input(&mut self, bytes: &[u8]);

    /// What is to be written to the socket.
    fn take_output(&mut self) -> Vec<u8>;

    /// Publishes an envelope, or keeps it until it can.
    fn publish(&mut self, topic: String, envelope: Bytes, now: Duration);

    /// Tells an application something, or keeps it until it can. A server is not told.
    fn send_to_app(&mut self, _: FromRadioPayload) {}

    /// When [`Link::poll_event`] has something to do.
    fn deadline(&self) -> Option<Duration>;

    /// Looks at what came next, if it is time for it.
    fn poll_event(&mut self, now: Duration) -> Option<LinkEvent>;
}
