//! Client connections over QUIC, TCP and WebSocket.
//!
//! Every transport passes its byte streams to `stream`, which reads and dispatches Mosaic messages.

pub(crate) mod connection;

mod reader;
pub(crate) mod stream;
pub(crate) mod websocket;
