//! Automatic TLS certificates from an ACME certificate authority (RFC 8555).
//!
//! All nodes share one certificate. The first node to acquire the renewal lease orders it. By
//! default the CA validates through the client port (TLS-ALPN-01, RFC 8737), so no other port must
//! be open. HTTP-01 is available for deployments that can only expose a plain HTTP port.
//!
//! The certificate, the ACME account and the pending challenges are stored in an entity that every
//! node watches. Any node can therefore respond to a challenge.
//!
//! # Example
//!
//! Create the frontend and a TLS listener configuration that uses its certificate. The frontend
//! contacts the CA only after both are passed to [`heliograph_server::Server::start`].
//!
//! ```
//! use heliograph_acme::{AcmeConfig, AcmeFrontend};
//! use heliograph_server::{ListenerConfig, Security};
//!
//! let acme = AcmeFrontend::new(AcmeConfig {
//!     names: vec!["relay.example.org".to_owned()],
//!     directory_url: "https://acme.example.org/directory".to_owned(),
//!     contact: Some("admin@example.org".to_owned()),
//!     roots_pem: Vec::new(),
//!     http_listen: None,
//!     public_url: None,
//! })?;
//! let listener = ListenerConfig::new("[::]:443".parse()?, Security::Acme(acme.cert_resolver()));
//! assert_eq!(*acme.expiry().borrow(), None, "no certificate has been issued yet");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod http01;
mod order;
mod renewal_state;
mod resolver;

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use heliograph_cluster_api::entities::{
    ChangeError, Entities, EntityHandler, Transaction, TxnError,
};
use heliograph_egress::{EgressClient, EgressPolicy, parse_roots};
use heliograph_server::{Frontend, FrontendContext, Security, ServerBuilder};
use rustls::server::ResolvesServerCert;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    http01::Http01Server,
    order::{HttpsClient, deadline, order_certificate},
    renewal_state::{DesiredCert, LEASE_DURATION, acquire_lease, entity_id, next_renewal},
    resolver::CertResolver,
};

/// Delay before retrying when the cluster is unavailable.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum sleep between renewal checks, because the wall clock may be changed during the sleep.
const MAX_SLEEP: Duration = Duration::from_secs(6 * 60 * 60);

/// Configuration for ordering certificates through ACME.
#[derive(Clone, Debug)]
pub struct AcmeConfig {
    /// DNS names that clients use to reach the cluster.
    pub names: Vec<String>,
    /// HTTPS URL of the CA's ACME directory. Setting it accepts the CA's terms of service.
    pub directory_url: String,
    /// Contact email address for the ACME account.
    pub contact: Option<String>,
    /// PEM root certificates for verifying the ACME server. If empty, the public web roots are
    /// used.
    pub roots_pem: Vec<u8>,
    /// Listen address for HTTP-01 challenges. Port 80 of every DNS name must be routed to this
    /// address.
    pub http_listen: Option<SocketAddr>,
    /// Public HTTPS URL of the cluster, used for redirects. Defaults to the configured DNS names.
    pub public_url: Option<String>,
}

/// An error while ordering or loading an ACME certificate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AcmeError {
    /// The configured root certificates are not valid PEM certificates.
    #[error("the root certificates for the ACME server are not valid PEM certificates")]
    InvalidRoots,
    /// The ACME server is unreachable or rejected the request.
    #[error(transparent)]
    Ca(#[from] instant_acme::Error),
    /// The CA could not validate a challenge.
    #[error("{name}: {reason}")]
    ValidationFailed {
        /// The DNS name that failed validation.
        name: String,
        /// The reason that the CA reported.
        reason: String,
    },
    /// The CA offers no challenge type that this configuration supports.
    #[error(
        "the ACME server offers no supported challenge type (tls-alpn-01, or http-01 if \
         `acme.http-listen` is set)"
    )]
    NoSupportedChallenge,
    /// Reading or writing the ACME state in the cluster failed.
    #[error("cannot access the ACME state in the cluster")]
    Cluster(#[from] ChangeError<TxnError>),
    /// An issued or stored certificate, key or account cannot be parsed.
    #[error("cannot parse the ACME certificate, key or account")]
    Malformed,
    /// The TLS library rejected the certificate or its key.
    #[error("cannot use the certificate for TLS")]
    Tls(#[from] rustls::Error),
    /// Generating the TLS-ALPN-01 challenge certificate failed.
    #[error("cannot generate the TLS-ALPN-01 challenge certificate")]
    ChallengeCert(#[from] rcgen::Error),
}

/// The frontend that renews and serves ACME certificates and redirects plain HTTP to HTTPS.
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
        f.debug_struct("AcmeFrontend").field("config", &self.0.config).finish_non_exhaustive()
    }
}

impl AcmeFrontend {
    /// Creates the frontend without contacting the CA.
    ///
    /// # Errors
    /// Returns [`AcmeError::InvalidRoots`] if the configured root certificates are not valid PEM.
    pub fn new(config: AcmeConfig) -> Result<Self, AcmeError> {
        let egress = if config.roots_pem.is_empty() {
            EgressClient::new(EgressPolicy::allow_all())
        } else {
            let roots = parse_roots(&config.roots_pem).filter(|roots| !roots.is_empty());
            EgressClient::with_roots(
                EgressPolicy::allow_all(),
                roots.ok_or(AcmeError::InvalidRoots)?,
            )
        };
        let (resolver, expiry) = (Arc::new(CertResolver::default()), watch::Sender::new(None));
        Ok(Self(Arc::new(Inner { config, https: HttpsClient(egress), resolver, expiry })))
    }

    /// Returns the certificate resolver for TLS listeners. It has no certificate until one is
    /// issued.
    pub fn cert_resolver(&self) -> Arc<dyn ResolvesServerCert> {
        Arc::clone(&self.0.resolver) as _
    }

    /// Returns a receiver for the certificate's expiry time, in seconds since the Unix epoch.
    pub fn expiry(&self) -> watch::Receiver<Option<u64>> {
        self.0.expiry.subscribe()
    }
}

/// Returns this crate's entity handlers. Every node must register them, even if ACME is disabled.
pub fn entity_handlers() -> Vec<Arc<dyn EntityHandler>> {
    vec![Arc::new(renewal_state::CertificateHandler)]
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
            builder.listen("plain HTTP port", listen, Security::Plaintext, None, serve);
        }
        let entities = context.cluster.entities.clone();
        let inner = Arc::clone(&self.0);
        context.watch_entity("acme-reload", entity_id(), move || {
            let (inner, entities) = (Arc::clone(&inner), entities.clone());
            async move { inner.reload(&entities).await }
        });
        let entities = context.cluster.entities.clone();
        let desired = DesiredCert {
            names: self.0.config.names.clone(),
            directory_url: self.0.config.directory_url.clone(),
            configured_at_ms: context.cluster.env.clock.wall_ms(),
        };
        let state = (self.0, entities, Arc::new(desired));
        context.tasks.spawn_restarting(
            "acme-renewal",
            state,
            |(inner, entities, desired)| async move {
                inner.run_renewal(&entities, &desired).await;
            },
        );
    }
}

impl Inner {
    /// Loads the current certificate and challenges from the cluster into this node's resolver.
    async fn reload(&self, entities: &Entities) {
        let state = |txn: &mut Transaction<'_>| {
            Ok::<_, TxnError>((renewal_state::certificate(txn)?, renewal_state::challenges(txn)?))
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
                tracing::error!(error = %format_error_chain(&error), "failed to load ACME certificate");
            }
        }
    }

    /// Orders a certificate whenever renewal is due. Never returns.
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
            tracing::info!(?names, "ordering ACME certificate");
            // Only the node that holds the renewal lease may order a certificate. Stop the order
            // before that lease expires, so that two nodes never order at the same time.
            let result = order_certificate(&self.config, names, &self.https, entities);
            let result = timeout(LEASE_DURATION - RETRY_INTERVAL, result).await;
            match result {
                Ok(Ok(())) => tracing::info!("new ACME certificate issued and stored"),
                Ok(Err(error)) => {
                    tracing::warn!(error = %format_error_chain(&error), "failed to obtain ACME certificate, will retry");
                }
                Err(_) => tracing::warn!("ACME order timed out, will retry"),
            }
        }
    }

    /// Returns the time until the certificate must be renewed, and the DNS names to order it for.
    ///
    /// If renewal is due, tries to acquire the lease that lets only one node order. A zero duration
    /// means that this node now holds the lease and must order the certificate.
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

/// Formats an error and all of its sources on one line.
fn format_error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
