//! A relay in memory, a server over it, and raw clients. Shared by this crate's tests.
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

pub mod http;
pub mod ws;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use heliograph_cluster_api::{
    ContactChange, ContactState, Contacts as _, RegistrationPolicy, entities::HandlerRegistry,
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

pub use heliograph_testkit::InMemoryRelay;

/// How long anything in a test may take.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A server over a fake relay.
pub struct TestServer {
    pub relay: Arc<InMemoryRelay>,
    pub address: SocketAddr,
    pub shutdown: CancellationToken,
    inner: Option<Server>,
}

/// What a server is made of.
pub struct TestConfig {
    pub port: ListenerConfig,
    pub mosa: heliograph_mosa::MosaConfig,
}

/// Plain text on a free port.
pub fn test_config() -> TestConfig {
    let port = ListenerConfig::new("127.0.0.1:0".parse().unwrap(), Security::Plaintext);
    TestConfig { port, mosa: heliograph_mosa::MosaConfig::default() }
}

/// Lets everybody in where operators are answered: to keep others out is the business of another door.
struct NoAdminAuth;

impl Frontend for NoAdminAuth {
    fn name(&self) -> &'static str {
        "unlocked"
    }

    fn register(self: Box<Self>, _: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        builder.routes(Port::Admin).guard(&Arc::new(()), |(), _| Ok(()));
    }
}

/// A server over this relay.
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
    Server::start(
        ports,
        heliograph_testkit::cluster_with(Arc::clone(relay), handlers),
        frontends,
        shutdown,
    )
}

impl TestServer {
    pub fn start() -> Self {
        Self::start_with(test_config())
    }

    pub fn start_with(config: TestConfig) -> Self {
        Self::start_with_relay(Arc::default(), config)
    }

    /// Lets those register alone.
    pub fn set_registration_policy(&self, registration: RegistrationPolicy) {
        self.relay.update_client_policy(|policy| policy.registration = registration);
    }

    /// Another node of the same cluster.
    pub fn start_peer(&self) -> Self {
        Self::start_with_relay(Arc::clone(&self.relay), test_config())
    }

    /// All clients of tests come from one address.
    fn start_with_relay(relay: Arc<InMemoryRelay>, config: TestConfig) -> Self {
        relay.update_client_policy(|policy| policy.max_connections_per_address = 0);
        let shutdown = CancellationToken::new();
        let inner = open_server(config, &relay, shutdown.clone()).unwrap();
        Self { relay, address: inner.local_addr(), shutdown, inner: Some(inner) }
    }

    /// Stops the server and waits until it has.
    pub async fn stop(mut self) {
        self.shutdown.cancel();
        let inner = self.inner.take().unwrap();
        tokio::time::timeout(TEST_TIMEOUT, inner.stopped()).await.expect("the server stops");
    }

    /// Has a device approve another one.
    pub async fn approve(&self, device: &str, other: &str) {
        let [device, other] = [device, other].map(|name| DeviceId::new(name).unwrap());
        let change = ContactChange::Set(other, Some(ContactState::Approved));
        self.relay.update_contacts(&device, change, None, Instant::now()).await.unwrap();
    }

    /// Where operators are answered.
    pub fn admin_addr(&self) -> SocketAddr {
        self.inner().address(Port::Admin).unwrap()
    }

    /// The server itself.
    pub fn inner(&self) -> &Server {
        self.inner.as_ref().unwrap()
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

/// Runs `work` with a deadline.
pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future).await.expect("in time")
}

/// Now, in Unix seconds.
#[expect(clippy::disallowed_methods, reason = "the server judges by the machine's clock")]
pub fn unix_seconds() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}
