//! A client of Mosaic over WebSocket, as devices come: so that both are measured over the same way.

use anyhow::{Context as _, Result};
use bytes::BytesMut;
use futures_util::{SinkExt as _, StreamExt as _};
use heliograph_mosaic_wire::{HEAD_BYTES, Head, Message};
use tokio_tungstenite::{
    WebSocketStream, client_async_with_config,
    tungstenite::{self, ClientRequestBuilder, protocol::WebSocketConfig},
};

use super::{Dial, security::Line, socket::READ_BUFFER_BYTES};

/// One connection, without a key. Whoever uses it has the deadlines.
#[derive(Debug)]
pub(crate) struct Mosaic(WebSocketStream<Line>);

impl Mosaic {
    pub(crate) async fn open(dial: Dial) -> Result<Self> {
        let line = dial.security.connect(dial.node, dial.source).await?;
        let request = ClientRequestBuilder::new(format!("ws://{}/", dial.node).parse()?);
        let config = WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES);
        let opened =
            client_async_with_config(request.with_sub_protocol("mosaic2025"), line, Some(config));
        Ok(Self(opened.await.context("the node speaks no Mosaic")?.0))
    }

    pub(crate) async fn say(&mut self, message: &Message) -> Result<()> {
        self.say_all([message]).await
    }

    /// Says them in one go.
    pub(crate) async fn say_all(&mut self, all: impl IntoIterator<Item = &Message>) -> Result<()> {
        for message in all {
            let mut bytes = BytesMut::new();
            message.write(&mut bytes);
            self.0.feed(tungstenite::Message::Binary(bytes.freeze())).await?;
        }
        Ok(self.0.flush().await?)
    }

    pub(crate) async fn next(&mut self) -> Result<Message> {
        loop {
            let frame = self.0.next().await.context("the node has closed")??;
            if let tungstenite::Message::Binary(bytes) = frame {
                let head = Head::read(*bytes.first_chunk().context("a message without a head")?);
                return Ok(Message::read(head, bytes.slice(HEAD_BYTES..))?);
            }
        }
    }
}
