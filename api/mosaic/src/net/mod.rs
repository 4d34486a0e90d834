//! Client connections over QUIC, TCP, WebSocket and in-process pipes.
//!
//! Every transport passes its byte streams to `stream`, which reads and dispatches Mosaic messages.

pub(crate) mod connection;
pub(crate) mod in_process;
mod reader;
pub(crate) mod stream;
pub(crate) mod websocket;
