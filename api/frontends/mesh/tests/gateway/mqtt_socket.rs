//! A connection that writes raw MQTT 3.1.1 packets and decodes the responses.

use mqtt_proto::v3::Packet;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::support::{MeshTestNode, fast_forward};

/// A TCP connection to a node's MQTT port.
pub(crate) struct MqttSocket {
    socket: TcpStream,
    input: Vec<u8>,
}

/// Encodes an MQTT string.
pub(crate) fn string(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
}

impl MqttSocket {
    pub(crate) async fn connect(node: &MeshTestNode) -> Self {
        let address = node.mqtt_url.strip_prefix("mqtt://").unwrap();
        Self { socket: TcpStream::connect(address).await.unwrap(), input: Vec::new() }
    }

    pub(crate) async fn write(&mut self, header: u8, parts: &[&[u8]]) {
        let body = parts.concat();
        let [high, low] = [body.len() / 128, body.len() % 128].map(|n| u8::try_from(n).unwrap());
        let length = if high == 0 { vec![low] } else { vec![low | 0x80, high] };
        self.socket.write_all(&[&[header], &length[..], &body].concat()).await.unwrap();
    }

    pub(crate) async fn read(&mut self) -> Packet {
        let packet = loop {
            if let Ok(Some(packet)) = Packet::decode(&self.input) {
                break packet;
            }
            let read = fast_forward(self.socket.read_buf(&mut self.input)).await;
            assert!(read.expect("the node should send a packet").unwrap() > 0, "disconnected");
        };
        self.input.drain(..packet.encode_len().unwrap());
        packet
    }

    pub(crate) async fn read_to_end(&mut self) -> std::io::Result<usize> {
        self.socket.read_to_end(&mut self.input).await
    }
}
