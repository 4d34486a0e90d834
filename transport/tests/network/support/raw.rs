//! A minimal peer for tests, which can violate the node-to-node protocol on purpose.
//!
//! It implements the wire format independently, without using this crate's frame encoder.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use heliograph_transport::{Identity, NodeId, identity::node_dns_name};
use quinn::{
    ClientConfig, Connection, ConnectionError, Endpoint, RecvStream, SendStream,
    crypto::rustls::QuicClientConfig,
};
use rustls::RootCertStore;
use tokio::time::timeout;

use super::{TEST_TIMEOUT, harness::CLUSTER};

/// Number of lanes (long-lived QUIC streams) on the main connection between two nodes.
pub const CONTROL_LANES: u8 = 9;

/// The fields of a hand-built handshake frame.
#[derive(Clone, Copy)]
pub struct RawHello {
    pub version: u8,
    pub cluster_id: [u8; 16],
    pub node: u16,
    pub generation: u32,
}

impl RawHello {
    pub fn new(node: u16) -> Self {
        Self { version: 2, cluster_id: CLUSTER, node, generation: 0 }
    }

    /// Encodes the handshake frame for a control connection.
    pub fn encode(self) -> Vec<u8> {
        self.encode_with(1, 2, 1)
    }

    /// Encodes a frame that ends before the capabilities.
    pub fn encode_truncated(self) -> Vec<u8> {
        let mut body = vec![self.version];
        body.extend(self.cluster_id);
        body.extend(self.node.to_be_bytes());
        body.extend(self.generation.to_be_bytes());
        body.push(0);
        body.extend([0; 34]);
        with_length_prefix(body)
    }

    /// Encodes a frame with these capabilities and an unknown trailing field.
    pub fn encode_with(self, min: u16, max: u16, boot_id: u64) -> Vec<u8> {
        let mut body = self.encode_truncated().split_off(2);
        body.extend(min.to_be_bytes());
        body.extend(max.to_be_bytes());
        body.extend(0u64.to_be_bytes());
        body.extend(boot_id.to_be_bytes());
        body.extend(b"\x03raw");
        body.extend([9; 5]);
        with_length_prefix(body)
    }
}

fn with_length_prefix(body: Vec<u8>) -> Vec<u8> {
    let mut bytes = (body.len() as u16).to_be_bytes().to_vec();
    bytes.extend(body);
    bytes
}

/// A raw QUIC connection to a node.
pub struct RawPeer {
    pub connection: Connection,
    _endpoint: Endpoint,
}

impl RawPeer {
    /// Completes only the TLS handshake. If `identity` is `None`, no client certificate is sent.
    pub async fn connect(
        roots: &Identity,
        identity: Option<&Identity>,
        target: NodeId,
        address: SocketAddr,
    ) -> Result<Self, ConnectionError> {
        Self::connect_from(Ipv4Addr::LOCALHOST, roots, identity, target, address).await
    }

    /// Like [`Self::connect`], from the IP address `source`.
    pub async fn connect_from(
        source: Ipv4Addr,
        roots: &Identity,
        identity: Option<&Identity>,
        target: NodeId,
        address: SocketAddr,
    ) -> Result<Self, ConnectionError> {
        let provider = heliograph_tls::provider();
        let mut store = RootCertStore::empty();
        for root in &roots.roots {
            store.add(root.clone()).unwrap();
        }
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(store);
        let mut config = match identity {
            Some(identity) => config
                .with_client_auth_cert(identity.chain.clone(), identity.key.clone_key())
                .unwrap(),
            None => config.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"heliograph/2".to_vec()];
        let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).unwrap()));
        let endpoint = Endpoint::client((source, 0).into()).unwrap();
        let name = node_dns_name(target, CLUSTER);
        let connection = endpoint.connect_with(config, address, &name).unwrap().await?;
        Ok(Self { connection, _endpoint: endpoint })
    }

    /// Sends a handshake frame and returns the stream on which the response arrives.
    pub async fn send_hello(&self, hello: &[u8]) -> RecvStream {
        let (mut send, recv) = self.connection.open_bi().await.unwrap();
        // The peer may close the connection before the write completes.
        let _ = send.write_all(hello).await;
        recv
    }

    /// Performs a valid handshake as `node`, then opens and returns all QUIC streams that the
    /// connection requires.
    pub async fn establish(&self, node: u16) -> Vec<(SendStream, RecvStream)> {
        self.handshake(node).await;
        self.open_lanes().await
    }

    /// Exchanges valid handshake frames as `node`, and returns the token for opening a tripwire.
    pub async fn handshake(&self, node: u16) -> [u8; 32] {
        let mut server_hello = self.send_hello(&RawHello::new(node).encode()).await;
        let mut bytes = [0; 60];
        server_hello.read_exact(&mut bytes).await.unwrap();
        *bytes.last_chunk().unwrap()
    }

    /// Opens the QUIC streams that complete a connection after its handshake.
    pub async fn open_lanes(&self) -> Vec<(SendStream, RecvStream)> {
        let mut lanes = Vec::new();
        for index in 0..CONTROL_LANES {
            let (mut send, recv) = self.connection.open_bi().await.unwrap();
            send.write_all(&[1, index]).await.unwrap();
            lanes.push((send, recv));
        }
        lanes
    }

    /// Waits for the peer to close the connection and returns the close code.
    pub async fn close_code(&self) -> u64 {
        self.closed().await.0
    }

    /// Waits for the peer to close the connection and returns the close code and reason.
    pub async fn closed(&self) -> (u64, String) {
        let error = timeout(TEST_TIMEOUT, self.connection.closed())
            .await
            .expect("the peer should close the connection");
        match error {
            ConnectionError::ApplicationClosed(close) => {
                let reason = String::from_utf8_lossy(&close.reason).into_owned();
                (close.error_code.into_inner(), reason)
            }
            error => panic!("{error}"),
        }
    }
}
