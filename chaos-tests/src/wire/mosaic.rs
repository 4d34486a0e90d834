//! A Mosaic client that connects over WebSocket.

use anyhow::{Context as _, Result};
use bytes::BytesMut;
use futures_util::{SinkExt as _, StreamExt as _};
use heliograph_mosaic_wire::{HEADER_BYTES, MessageHeader, MosaicMessage};
use tokio_tungstenite::{
    WebSocketStream, client_async_with_config,
    tungstenite::{self, ClientRequestBuilder, protocol::WebSocketConfig},
};

use super::{DialOptions, tls::BoxedStream, websocket::READ_BUFFER_BYTES};

/// An unauthenticated Mosaic connection. The caller is responsible for timeouts.
#[derive(Debug)]
pub(crate) struct MosaicClient(WebSocketStream<BoxedStream>);

impl MosaicClient {
    pub(crate) async fn connect(dial: DialOptions) -> Result<Self> {
        let stream = dial.tls.connect(dial.node, dial.source).await?;
        let request = ClientRequestBuilder::new(format!("ws://{}/", dial.node).parse()?);
        let config = WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES);
        let handshake =
            client_async_with_config(request.with_sub_protocol("mosaic2025"), stream, Some(config));
        Ok(Self(handshake.await.context("the Mosaic WebSocket handshake failed")?.0))
    }

    pub(crate) async fn send(&mut self, message: &MosaicMessage) -> Result<()> {
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        Ok(self.0.send(tungstenite::Message::Binary(bytes.freeze())).await?)
    }

    pub(crate) async fn recv(&mut self) -> Result<MosaicMessage> {
        loop {
            let frame = self.0.next().await.context("the node closed the connection")??;
            if let tungstenite::Message::Binary(bytes) = frame {
                let header = MessageHeader::parse(
                    *bytes.first_chunk().context("the message is shorter than a Mosaic header")?,
                );
                return Ok(MosaicMessage::parse(header, bytes.slice(HEADER_BYTES..))?);
            }
        }
    }
}
