//! Shared test helpers: a server backed by an in-memory relay, and low-level HTTP and WebSocket
//! clients.
#![allow(unreachable_pub, reason = "test binaries have no public API")]

pub mod http;
pub mod ws;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use heliograph_cluster_api::{
    ClusterServices, ContactChange, ContactState, Contacts as _, RegistrationPolicy,
    entities::{Entities, HandlerRegistry},
    model::DeviceId,
};
use heliograph_mosa::MosaFrontend;
use heliograph_server::{
    Frontend, FrontendContext, HealthFrontend, ListenerConfig, Port, Security, Server,
    ServerBuilder, ServerConfig, ServerStartError, Subnet,
};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use heliograph_testkit::{InMemoryEntities, InMemoryRelay, with_lost_responses};

/// Maximum time that any step of a test may take.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A MOSA server backed by an in-memory relay.
pub struct TestServer {
    pub relay: Arc<InMemoryRelay>,
    pub address: SocketAddr,
    pub shutdown: CancellationToken,
    inner: Option<Server>,
}

/// Listener and MOSA configuration of a test server.
pub struct TestConfig {
    pub port: ListenerConfig,
    pub mosa: heliograph_mosa::MosaConfig,
}

/// Returns a configuration that serves plaintext on a free loopback port.
pub fn test_config() -> TestConfig {
    let port = ListenerConfig::new("127.0.0.1:0".parse().unwrap(), Security::Plaintext);
    TestConfig { port, mosa: heliograph_mosa::MosaConfig::default() }
}

/// A frontend that allows all requests on the admin port. In production, the admin frontend
/// authenticates them.
struct NoAdminAuth;

impl Frontend for NoAdminAuth {
    fn name(&self) -> &'static str {
        "unlocked"
    }

    fn register(self: Box<Self>, _: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        builder.routes(Port::Admin).guard(&Arc::new(()), |_, _, _| Box::pin(async { Ok(()) }));
    }
}

/// Starts a server backed by `relay`.
pub fn open_server(
    config: TestConfig,
    relay: &Arc<InMemoryRelay>,
    shutdown: CancellationToken,
) -> Result<Server, ServerStartError> {
    let metrics = PrometheusBuilder::new().build_recorder().handle();
    let health = HealthFrontend::new(metrics, Subnet::private());
    let mosa = MosaFrontend::new(config.mosa).unwrap();
    let frontends: [Box<dyn Frontend>; 3] =
        [Box::new(health), Box::new(NoAdminAuth), Box::new(mosa)];
    let handlers =
        HandlerRegistry::new(frontends.iter().flat_map(|frontend| frontend.entity_handlers()))
            .unwrap();
    let admin = ListenerConfig::internal("127.0.0.1:0".parse().unwrap(), Security::Plaintext);
    let ports = ServerConfig { client: config.port, admin: Some(admin), health: None };
    let entities = InMemoryEntities::new(handlers).with_ledger_of(relay);
    let cluster = ClusterServices {
        entities: with_lost_responses(&Entities::new(Arc::new(entities))),
        ..heliograph_testkit::cluster_with(Arc::clone(relay), HandlerRegistry::default())
    };
    Server::start(ports, cluster, frontends, shutdown)
}

impl TestServer {
    pub fn start() -> Self {
        Self::start_with(test_config())
    }

    pub fn start_with(config: TestConfig) -> Self {
        Self::start_with_relay(Arc::default(), config)
    }

    /// Sets the policy that decides which devices may register.
    pub fn set_registration_policy(&self, registration: RegistrationPolicy) {
        self.relay.update_settings(|settings| settings.registration = registration);
    }

    /// Starts a second server on the same relay, which acts as another node of the cluster.
    pub fn start_peer(&self) -> Self {
        Self::start_with_relay(Arc::clone(&self.relay), test_config())
    }

    /// Starts a server without the per-address connection limit, because all test clients share one
    /// address.
    fn start_with_relay(relay: Arc<InMemoryRelay>, config: TestConfig) -> Self {
        relay.update_settings(|settings| settings.connections_per_address = 0);
        let shutdown = CancellationToken::new();
        let inner = open_server(config, &relay, shutdown.clone()).unwrap();
        Self { relay, address: inner.local_addr(), shutdown, inner: Some(inner) }
    }

    /// Shuts the server down and waits until it has stopped.
    pub async fn stop(mut self) {
        self.shutdown.cancel();
        let inner = self.inner.take().unwrap();
        tokio::time::timeout(TEST_TIMEOUT, inner.stopped())
            .await
            .expect("the server should stop before the test timeout");
    }

    /// Marks `other` as an approved contact of `device`.
    pub async fn approve(&self, device: &str, other: &str) {
        let [device, other] = [device, other].map(|name| DeviceId::new(name).unwrap());
        let change = ContactChange::Set(other, Some(ContactState::Approved));
        self.relay.update_contacts(&device, change, None, Instant::now()).await.unwrap();
    }

    /// Returns the address of the admin listener.
    pub fn admin_addr(&self) -> SocketAddr {
        self.inner().address(Port::Admin).unwrap()
    }

    /// Returns the underlying server.
    pub fn inner(&self) -> &Server {
        self.inner.as_ref().unwrap()
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

/// Awaits `future` and panics if it takes longer than `TEST_TIMEOUT`.
pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future)
        .await
        .expect("the operation should finish before the test timeout")
}

/// Returns the current Unix time in seconds.
#[expect(
    clippy::disallowed_methods,
    reason = "the server checks request timestamps against the wall clock"
)]
pub fn unix_seconds() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}
