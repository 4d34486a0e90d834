//! TODO: describe this module.

pub(crate) mod connection;
pub(crate) mod in_process;
mod reader;
pub(crate) mod stream;
pub(crate) mod websocket;
