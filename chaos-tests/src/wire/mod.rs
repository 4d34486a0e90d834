//! A stock MOSA client in miniature, written against the published contract.
//!
//! It shares no code with the server, so that a mistake in an encoder is not undone by the same
//! mistake in the decoder. Plain HTTP and WS, or with TLS where a cluster's client ports have it. And a
//! stock Meshtastic node's MQTT, as far as it is idle. (Mosaic's, which only measures, does use the server's codec.)

mod device;
mod endpoint;
mod error;
pub(crate) mod mosaic;
mod radio;
mod rest;
mod tls;
mod websocket;

pub use self::{
    device::{Device, register, register_with_secret},
    endpoint::ClientEndpoint,
    error::WireError,
    radio::RadioClient,
    rest::{JsonResponse, RawResponse, RestClient},
    tls::TlsMode,
    websocket::{
        AckMode, DeliveredMessage, DialOptions, ServerFrame, WsClient, WsReader, WsWriter,
    },
};
