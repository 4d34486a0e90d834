//! The key that identifies the server to Mosaic clients.
//!
//! All nodes share one key. The first node that needs the key generates it.

use std::sync::{Arc, OnceLock};

use heliograph_cluster_api::{
    Cluster, Env,
    entities::{ChangeError, Entities, EntityId, Row, RowPolicy, TxnError},
};
use heliograph_mosaic_wire::{Bootstrap, BootstrapKind, PublicKey, SecretKey, self_signed_cert};
use rustls::{
    crypto::ring::sign::any_eddsa_type,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use serde::{Deserialize, Serialize};

use crate::{
    config::MosaicConfig, cursor_cipher::CursorCipher, records::rows::SERVER,
    timeout::ClusterTimeout,
};

#[derive(Clone, Serialize, Deserialize)]
struct SecretKeyRow(#[serde(with = "serde_bytes")] [u8; 32]);
impl Row for SecretKeyRow {
    const POLICY: RowPolicy = RowPolicy::Cluster { bound: "One row" };
}

/// The server's key and TLS certificate. Both are unavailable until the key is loaded from the
/// cluster.
#[derive(Debug)]
pub(crate) struct ServerIdentity {
    entities: Entities,
    env: Env,
    timeout: ClusterTimeout,
    keys: OnceLock<(SecretKey, Arc<CertifiedKey>)>,
    cursor_cipher: OnceLock<CursorCipher>,
}

impl ServerIdentity {
    pub(crate) fn new(cluster: &Cluster, config: &MosaicConfig) -> Self {
        Self {
            entities: cluster.entities.clone(),
            env: cluster.env.clone(),
            timeout: ClusterTimeout(config.cluster_timeout),
            keys: OnceLock::new(),
            cursor_cipher: OnceLock::new(),
        }
    }

    /// Loads or generates the server key, enables it for TLS, and returns the public key.
    pub(crate) async fn load_or_create(&self) -> Result<PublicKey, ChangeError<TxnError>> {
        if let Some((key, _)) = self.keys.get() {
            return Ok(key.public_key());
        }
        let entity =
            EntityId::new(SERVER, "mosaic").expect("a constant ASCII word is a valid entity key");
        let generate = || {
            let mut bytes = [0; 32];
            self.env.entropy.fill(&mut bytes);
            SecretKeyRow(bytes)
        };
        let SecretKeyRow(secret) =
            self.entities.get_or_init(&entity, self.timeout.deadline(), generate).await?;
        self.cursor_cipher.get_or_init(|| CursorCipher::new(&secret));
        let secret = SecretKey::new(&secret);
        let (certificate, key) = self_signed_cert(&secret);
        let key = any_eddsa_type(&key).expect("the generated key is a valid Ed25519 key");
        let certified_key = Arc::new(CertifiedKey::new(vec![certificate], key));
        Ok(self.keys.get_or_init(|| (secret, certified_key)).0.public_key())
    }

    /// Returns the cipher for query cursors, and loads the server key first if necessary.
    pub(crate) async fn cursor_cipher(&self) -> Result<&CursorCipher, ChangeError<TxnError>> {
        self.load_or_create().await?;
        Ok(self.cursor_cipher.get().expect("the cipher is created when the key is loaded"))
    }

    /// Returns the server's public key, or `None` if the key is not loaded yet.
    pub(crate) fn public_key(&self) -> Option<PublicKey> {
        self.keys.get().map(|(key, _)| key.public_key())
    }

    /// Signs the server's URL list for the DHT. Returns `None` if the key is not loaded yet.
    pub(crate) fn sign_bootstrap(&self, seq: i64, text: String) -> Option<Bootstrap> {
        self.keys.get().map(|(key, _)| Bootstrap::sign(key, BootstrapKind::Server, seq, text))
    }

    /// Signs a client's nonce with the server key. Returns `None` if the key is not loaded yet.
    pub(crate) fn sign(&self, nonce: &[u8]) -> Option<[u8; 64]> {
        self.keys.get().map(|(key, _)| key.sign(nonce))
    }
}

impl ResolvesServerCert for ServerIdentity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.keys.get().map(|(_, certified_key)| Arc::clone(certified_key))
    }
}
