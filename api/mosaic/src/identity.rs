//! The key by which clients know the server: one for the whole cluster, drawn by the first node that needs it.

use std::sync::{Arc, OnceLock};

use heliograph_cluster_api::{
    Env,
    entities::{ChangeError, Entities, EntityId, Row, TxnError},
};
use heliograph_mosaic_wire::{Bootstrap, BootstrapKind, PublicKey, SecretKey, self_signed_cert};
use rustls::{
    crypto::ring::sign::any_eddsa_type,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::records::rows::SERVER;

#[derive(Clone, Serialize, Deserialize)]
struct SecretKeyRow(#[serde(with = "serde_bytes")] [u8; 32]);
impl Row for SecretKeyRow {}

/// What is shown to clients: nothing until the cluster has answered.
#[derive(Debug, Default)]
pub(crate) struct ServerIdentity(OnceLock<(SecretKey, Arc<CertifiedKey>)>);

impl ServerIdentity {
    /// The server's key, which from then on is shown.
    pub(crate) async fn load_or_create(
        &self,
        entities: &Entities,
        env: &Env,
        deadline: Instant,
    ) -> Result<PublicKey, ChangeError<TxnError>> {
        if let Some((key, _)) = self.0.get() {
            return Ok(key.public_key());
        }
        let entity = EntityId::new(SERVER, "mosaic").expect("a word is a key");
        let generate = || {
            let mut bytes = [0; 32];
            env.entropy.fill(&mut bytes);
            SecretKeyRow(bytes)
        };
        let SecretKeyRow(secret) = entities.get_or_init(&entity, deadline, generate).await?;
        let secret = SecretKey::new(&secret);
        let (certificate, key) = self_signed_cert(&secret);
        let key = any_eddsa_type(&key).expect("it is a key of Ed25519");
        let certified_key = Arc::new(CertifiedKey::new(vec![certificate], key));
        Ok(self.0.get_or_init(|| (secret, certified_key)).0.public_key())
    }

    /// The server's key; `None` until the cluster has answered.
    pub(crate) fn public_key(&self) -> Option<PublicKey> {
        self.0.get().map(|(key, _)| key.public_key())
    }

    /// Signs where the server is; `None` until the cluster has answered.
    pub(crate) fn sign_bootstrap(&self, seq: i64, text: String) -> Option<Bootstrap> {
        self.0.get().map(|(key, _)| Bootstrap::sign(key, BootstrapKind::Server, seq, text))
    }

    /// Signs what a client wants signed; `None` until the cluster has answered.
    pub(crate) fn sign(&self, nonce: &[u8]) -> Option<[u8; 64]> {
        self.0.get().map(|(key, _)| key.sign(nonce))
    }
}

impl ResolvesServerCert for ServerIdentity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.get().map(|(_, certified_key)| Arc::clone(certified_key))
    }
}
