//! An MQTT client that imitates a Meshtastic radio. It connects, subscribes to its channels, and
//! sends pings or the packets of other radios.

use std::{io, time::Duration};

use heliograph_mesh_wire::{Channel, Data, NodeNum, PacketBuilder};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};

use super::{DialOptions, WireError, tls::BoxedStream};

/// The MQTT keep-alive interval, in seconds.
const KEEP_ALIVE_SECONDS: u8 = 15;
/// The topic filters that the radio subscribes to, with one packet each.
const TOPIC_FILTERS: [&str; 2] = ["msh/EU_868/2/e/LongFast/+", "msh/EU_868/2/e/PKI/+"];
/// The MQTT 3.1.1 `PINGREQ` packet.
const PINGREQ: [u8; 2] = [0xc0, 0];

/// A connected and subscribed radio.
#[derive(Debug)]
pub struct RadioClient {
    stream: BoxedStream,
    number: NodeNum,
}

impl RadioClient {
    /// Connects as the radio with the given node number, without a password.
    ///
    /// # Errors
    /// Returns an error if the connection is rejected or times out.
    pub async fn connect(dial: DialOptions, number: u32) -> Result<Self, WireError> {
        let connect_timeout = dial.timeout;
        let connect = async {
            let stream = dial.tls.connect(dial.node, dial.source).await;
            let stream = stream.map_err(WireError::NotConnected)?;
            let mut radio = Self { stream, number: NodeNum(number) };
            // Use protocol level 4 (MQTT 3.1.1), a clean session, and an empty user name and
            // password.
            let mut connect_body = [b"\0\x04MQTT\x04\xc2\0", &[KEEP_ALIVE_SECONDS][..]].concat();
            for text in [format!("!{number:08x}").as_str(), "", ""] {
                write_string(text, &mut connect_body);
            }
            radio.request(0x10, &connect_body, [0x20, 2, 0, 0]).await?;
            for (id, filter) in (2..).zip(TOPIC_FILTERS) {
                let mut subscribe_body = vec![0, id];
                write_string(filter, &mut subscribe_body);
                subscribe_body.push(1);
                radio.request(0x82, &subscribe_body, [0x90, 3, 0, id, 1]).await?;
            }
            Ok(radio)
        };
        timeout(connect_timeout, connect).await.map_err(|_| WireError::Timeout)?
    }

    /// Uploads a broadcast of the radio `from` on the default channel. Returns once it is stored.
    pub(crate) async fn upload(&mut self, from: NodeNum, data: &Data) -> Result<(), WireError> {
        let channel = Channel::new("LongFast", &[1]).expect("the default channel is valid");
        let packet = PacketBuilder::new(from, NodeNum::BROADCAST, rand::random_range(1..u32::MAX));
        // The radio does not subscribe to this topic, so the relay sends no echo.
        let topic = format!("msh/2/e/LongFast/{}", self.number);
        self.publish(&topic, &packet.channel_envelope(&channel, data, self.number).to_bytes()).await
    }

    /// Publishes a message, and waits for the relay's confirmation.
    ///
    /// # Errors
    /// Returns an error if the connection closes, or if the next packet is not the PUBACK.
    pub async fn publish(&mut self, topic: &str, payload: &[u8]) -> Result<(), WireError> {
        let mut body = Vec::new();
        write_string(topic, &mut body);
        body.extend([&[0, 1], payload].concat());
        self.request(0x32, &body, [0x40, 2, 0, 1]).await
    }

    /// Sends a packet of less than 16 KiB and checks that the response equals `expected`.
    async fn request<const N: usize>(
        &mut self,
        packet_type: u8,
        body: &[u8],
        expected: [u8; N],
    ) -> Result<(), WireError> {
        let mut response = [0; N];
        let packet = match body.len() {
            len @ ..128 => [&[packet_type, len as u8], body].concat(),
            len => [&[packet_type, len as u8 | 0x80, (len >> 7) as u8], body].concat(),
        };
        let exchange = async {
            self.stream.write_all(&packet).await?;
            self.stream.read_exact(&mut response).await
        };
        exchange.await.map_err(WireError::NotConnected)?;
        match response == expected {
            true => Ok(()),
            false => {
                Err(WireError::UnexpectedResponse { status: 0, body: json!(response.as_slice()) })
            }
        }
    }

    /// Sends keep-alive pings until the connection closes.
    pub async fn keep_alive(mut self) {
        let mut buffer = [0; 16];
        loop {
            let ping_interval = Duration::from_secs(KEEP_ALIVE_SECONDS.into());
            let result = match timeout(ping_interval, self.stream.read(&mut buffer)).await {
                Ok(Ok(0)) => Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => read.map(drop),
                Err(_) => self.stream.write_all(&PINGREQ).await,
            };
            if result.is_err() {
                return;
            }
        }
    }
}

fn write_string(text: &str, out: &mut Vec<u8>) {
    out.extend([0, text.len() as u8]);
    out.extend_from_slice(text.as_bytes());
}
