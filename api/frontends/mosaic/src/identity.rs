//! The key that identifies the server to Mosaic clients.
//!
//! All nodes share one key, which is the cluster secret `mosaic`.

use std::sync::Arc;

use heliograph_cluster_api::{
    SecretCache, SecretName,
    entities::{ChangeError, Entities, TxnError},
};
use heliograph_mosaic_wire::{PublicKey, SecretKey, self_signed_cert};
use rustls::{
    crypto::ring::sign::any_eddsa_type,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use crate::cursor_cipher::CursorCipher;

/// The keys that are derived from one version of the cluster secret.
pub(crate) struct ServerKeys {
    /// The key that signs clients' nonces and the server's DHT entry.
    pub(crate) signing_key: SecretKey,
    pub(crate) cursor_cipher: CursorCipher,
    public_key: PublicKey,
    certificate: Arc<CertifiedKey>,
}

impl ServerKeys {
    fn new(secret: &[u8; 32]) -> Self {
        let signing_key = SecretKey::new(secret);
        let (certificate, key) = self_signed_cert(&signing_key);
        let key = any_eddsa_type(&key).expect("the generated key is a valid Ed25519 key");
        Self {
            public_key: signing_key.public_key(),
            signing_key,
            cursor_cipher: CursorCipher::new(secret),
            certificate: Arc::new(CertifiedKey::new(vec![certificate], key)),
        }
    }
}

/// The server's current key and TLS certificate. Both are unavailable until the node has joined the
/// cluster.
#[derive(Debug)]
pub(crate) struct ServerIdentity {
    entities: Entities,
    keys: SecretCache<ServerKeys>,
}

impl ServerIdentity {
    pub(crate) fn new(entities: Entities) -> Self {
        Self { entities, keys: SecretCache::default() }
    }

    /// Returns the current keys.
    pub(crate) fn keys(&self) -> Result<Arc<ServerKeys>, ChangeError<TxnError>> {
        let secret = self.entities.secret(SecretName::Mosaic)?;
        Ok(self.keys.get_or_derive(&secret, || ServerKeys::new(secret.key())))
    }

    /// Returns the server's current public key.
    pub(crate) fn public_key(&self) -> Result<PublicKey, ChangeError<TxnError>> {
        Ok(self.keys()?.public_key)
    }
}

impl ResolvesServerCert for ServerIdentity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.keys().ok().map(|keys| Arc::clone(&keys.certificate))
    }
}
