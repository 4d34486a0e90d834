//! Certificates that renew themselves: one for all nodes, from an authority that speaks ACME (RFC 8555).
//!
//! Whichever node comes first asks for it. The authority looks at the clients' port itself (TLS-ALPN-01, RFC 8737),
//! so no other port has to be open; or at one for plain HTTP (HTTP-01), for who has that port alone. Any node shows it
//! what it wants to see: the certificate, the account and what is to be shown are rows of an entity, which all nodes
//! follow.

mod entity;
mod http01;
mod order;
mod resolver;

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use heliograph_cluster_api::entities::{
    ChangeError, Entities, EntityHandler, Transaction, TxnError,
};
use heliograph_server::{Frontend, FrontendContext, Security, ServerBuilder};
use rustls::{RootCertStore, crypto::ring::default_provider, server::ResolvesServerCert};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    entity::{DesiredCert, LEASE_DURATION, acquire_lease, entity_id, next_renewal},
    http01::Http01Server,
    order::{HttpsClient, deadline, order_certificate},
    resolver::CertResolver,
};

/// Between two looks for the cluster.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The longest sleep: clocks are set.
const MAX_SLEEP: Duration = Duration::from_secs(6 * 60 * 60);

/// What an operator says.
#[derive(Clone, Debug)]
pub struct AcmeConfig {
    /// Names under which clients reach the cluster.
    pub names: Vec<String>,
    /// The authority's directory, an HTTPS URL. Whoever names it agrees to its terms.
    pub directory_url: String,
    /// An e-mail address that the authority may write to.
    pub contact: Option<String>,
    /// Who signs the authority's own certificate, PEM; nothing for those that browsers believe.
    pub roots_pem: Vec<u8>,
    /// Where to speak plain HTTP, which is what port 80 of the names has to lead to: then the authority looks there.
    pub http_listen: Option<SocketAddr>,
    /// Where clients reach the cluster by HTTPS; under the names themselves when not given.
    pub public_url: Option<String>,
}

/// Why there is no certificate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AcmeError {
    /// The authorities that are named are no PEM.
    #[error("the authority's own authorities are no PEM certificates")]
    InvalidRoots,
    /// The authority cannot be asked, or says no.
    #[error(transparent)]
    Ca(#[from] instant_acme::Error),
    /// It looked, and did not find what it should.
    #[error("{name}: {reason}")]
    ValidationFailed {
        /// Where.
        name: String,
        /// What it says.
        reason: String,
    },
    /// It looks in other ways alone.
    #[error(
        "the authority offers neither the challenge tls-alpn-01 nor, with `acme.http-listen`, http-01"
    )]
    NoSupportedChallenge,
    /// Nobody of the cluster answers.
    #[error("the cluster does not answer")]
    Cluster(#[from] ChangeError<TxnError>),
    /// Something that was issued or kept is not what it should be.
    #[error("what was issued cannot be read")]
    Malformed,
    /// TLS does not take it.
    #[error("the certificate cannot be used")]
    Tls(#[from] rustls::Error),
    /// A proof cannot be made.
    #[error("cannot make the certificate that the authority looks for")]
    ChallengeCert(#[from] rcgen::Error),
}

/// The door: it shows certificates, and sends who speaks plain HTTP to HTTPS.
#[derive(Clone)]
pub struct AcmeFrontend(Arc<Inner>);

struct Inner {
    config: AcmeConfig,
    https: HttpsClient,
    resolver: Arc<CertResolver>,
    expiry: watch::Sender<Option<u64>>,
}

impl fmt::Debug for AcmeFrontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acme").field("config", &self.0.config).finish_non_exhaustive()
    }
}

impl AcmeFrontend {
    /// Asks nobody yet.
    ///
    /// # Errors
    /// [`AcmeError::InvalidRoots`].
    pub fn new(config: AcmeConfig) -> Result<Self, AcmeError> {
        let mut roots = RootCertStore::empty();
        if config.roots_pem.is_empty() {
            roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        }
        for root in CertificateDer::pem_slice_iter(&config.roots_pem) {
            roots
                .add(root.map_err(|_| AcmeError::InvalidRoots)?)
                .map_err(|_| AcmeError::InvalidRoots)?;
        }
        if roots.is_empty() {
            return Err(AcmeError::InvalidRoots);
        }
        let tls = rustls::ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let (resolver, expiry) = (Arc::new(CertResolver::default()), watch::Sender::new(None));
        Ok(Self(Arc::new(Inner { config, https: HttpsClient::new(tls), resolver, expiry })))
    }

    /// What ports are to show: nothing until there is a certificate.
    pub fn cert_resolver(&self) -> Arc<dyn ResolvesServerCert> {
        Arc::clone(&self.0.resolver) as _
    }

    /// When the certificate ends, in seconds since the Unix epoch.
    pub fn expiry(&self) -> watch::Receiver<Option<u64>> {
        self.0.expiry.subscribe()
    }
}

/// Who receives what its entities are told: each node has them, also one without the door.
pub fn entity_handlers() -> Vec<Arc<dyn EntityHandler>> {
    vec![Arc::new(entity::CertificateHandler)]
}

impl Frontend for AcmeFrontend {
    fn name(&self) -> &'static str {
        "acme"
    }

    fn entity_handlers(&self) -> Vec<Arc<dyn EntityHandler>> {
        entity_handlers()
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        if let Some(listen) = self.0.config.http_listen {
            let http01 = Arc::new(Http01Server {
                resolver: Arc::clone(&self.0.resolver),
                names: self.0.config.names.clone(),
                public_url: self.0.config.public_url.clone(),
            });
            let serve = move |io, _| Arc::clone(&http01).serve(io);
            builder.listen("port for plain HTTP", listen, Security::Plaintext, None, serve);
        }
        let entities = context.cluster.entities.clone();
        let inner = Arc::clone(&self.0);
        context.watch_entity(entity_id(), move || {
            let (inner, entities) = (Arc::clone(&inner), entities.clone());
            async move { inner.reload(&entities).await }
        });
        let entities = context.cluster.entities.clone();
        let desired = DesiredCert {
            names: self.0.config.names.clone(),
            directory_url: self.0.config.directory_url.clone(),
            configured_at_ms: context.cluster.env.clock.wall_ms(),
        };
        context.spawn(async move { self.0.run_renewal(&entities, &desired).await });
    }
}

impl Inner {
    /// Shows what all nodes show.
    async fn reload(&self, entities: &Entities) {
        let state = |txn: &mut Transaction<'_>| {
            Ok::<_, TxnError>((entity::certificate(txn)?, entity::challenges(txn)?))
        };
        let (issued, challenges) = loop {
            match entities.read(&entity_id(), deadline(), state).await {
                Ok(state) => break state,
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        };
        let expiry = issued.as_ref().map(|issued| issued.validity_ms.1 / 1000);
        match self.resolver.update(issued.as_ref(), challenges) {
            Ok(()) => {
                _ = self
                    .expiry
                    .send_if_modified(|current| std::mem::replace(current, expiry) != expiry)
            }
            Err(error) => {
                tracing::error!(error = %format_error_chain(&error), "what all nodes show cannot be shown here");
            }
        }
    }

    /// Has the certificate renewed in time, for ever.
    async fn run_renewal(&self, entities: &Entities, desired: &DesiredCert) {
        loop {
            let Ok((wait, names)) = self.poll_renewal(entities, desired).await else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            if !wait.is_zero() {
                sleep(wait.clamp(RETRY_INTERVAL, MAX_SLEEP)).await;
                continue;
            }
            tracing::info!(?names, "asking for a certificate");
            // Less than a turn: nobody else asks meanwhile.
            let result = order_certificate(&self.config, names, &self.https, entities);
            let result = timeout(LEASE_DURATION - RETRY_INTERVAL, result).await;
            match result {
                Ok(Ok(())) => tracing::info!("all nodes have a new certificate"),
                Ok(Err(error)) => {
                    tracing::warn!(error = %format_error_chain(&error), "got no certificate: trying again later");
                }
                Err(_) => tracing::warn!("the authority does not answer: trying again later"),
            }
        }
    }

    /// How long until it is time, zero where this node is to ask; and for which names.
    async fn poll_renewal(
        &self,
        entities: &Entities,
        desired: &DesiredCert,
    ) -> Result<(Duration, Vec<String>), AcmeError> {
        let entity = entity_id();
        let mut schedule =
            entities.read(&entity, deadline(), |txn| next_renewal(txn, desired)).await?;
        if schedule.0 == 0 {
            let acquire = |txn: &mut Transaction<'_>| acquire_lease(txn, desired);
            schedule = entities
                .transact(&entity, entities.new_idempotency_key(), deadline(), acquire)
                .await?;
        }
        Ok((Duration::from_millis(schedule.0), schedule.1))
    }
}

/// An error with its causes.
fn format_error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
