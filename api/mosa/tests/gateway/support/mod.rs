//! A relay in memory, a server over it, and raw clients. Shared by this crate's tests.
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

pub mod http;
pub mod ws;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use heliograph_contracts::{
    Admission, ContactChange, ContactState, Relay as _, entities::Domains, model::DeviceId, twins,
};
use heliograph_mosa::Mosa;
use heliograph_server::{
    Answers, Config as ServerConfig, Door, Health, House, Port, PortConfig, Security, Server,
    StartError, Subnet,
};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use twins::InMemoryRelay;

/// How long anything in a test may take.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// A server over a fake relay.
pub struct Rig {
    pub relay: Arc<InMemoryRelay>,
    pub address: SocketAddr,
    pub shutdown: CancellationToken,
    server: Option<Server>,
}

/// What a server is made of.
pub struct Config {
    pub port: PortConfig,
    pub mosa: heliograph_mosa::Config,
}

/// Plain text on a free port.
pub fn config() -> Config {
    let port = PortConfig::new("127.0.0.1:0".parse().unwrap(), Security::Plain);
    Config { port, mosa: heliograph_mosa::Config::default() }
}

/// Lets everybody in where operators are answered: to keep others out is the business of another door.
struct Unlocked;

impl Door for Unlocked {
    fn name(&self) -> &'static str {
        "unlocked"
    }

    fn open(self: Box<Self>, _: &House, answers: &mut Answers<'_>) {
        answers.on(Port::Operators).guard(&Arc::new(()), |(), _| Ok(()));
    }
}

/// A server over this relay.
pub fn open(
    config: Config,
    relay: &Arc<InMemoryRelay>,
    shutdown: CancellationToken,
) -> Result<Server, StartError> {
    let metrics = PrometheusBuilder::new().build_recorder().handle();
    let health = Health::new(metrics, Subnet::private());
    let mosa = Mosa::new(config.mosa).unwrap();
    let doors: [Box<dyn Door>; 3] = [Box::new(health), Box::new(Unlocked), Box::new(mosa)];
    let domains = Domains::new(doors.iter().flat_map(|door| door.domains())).unwrap();
    let operators = PortConfig::for_few("127.0.0.1:0".parse().unwrap(), Security::Plain);
    let ports = ServerConfig { clients: config.port, operators: Some(operators), health: None };
    Server::open(ports, twins::over(Arc::clone(relay), domains), doors, shutdown)
}

impl Rig {
    pub fn start() -> Self {
        Self::with(config())
    }

    pub fn with(config: Config) -> Self {
        Self::over(Arc::default(), config)
    }

    /// Lets those register alone.
    pub fn admit(&self, admission: Admission) {
        self.relay.set_terms(|terms| terms.registration = admission);
    }

    /// Another node of the same cluster.
    pub fn beside(&self) -> Self {
        Self::over(Arc::clone(&self.relay), config())
    }

    /// All clients of tests come from one address.
    fn over(relay: Arc<InMemoryRelay>, config: Config) -> Self {
        relay.set_terms(|terms| terms.connections_by_address = 0);
        let shutdown = CancellationToken::new();
        let server = open(config, &relay, shutdown.clone()).unwrap();
        Self { relay, address: server.local_addr(), shutdown, server: Some(server) }
    }

    /// Stops the server and waits until it has.
    pub async fn stop(mut self) {
        self.shutdown.cancel();
        let server = self.server.take().unwrap();
        tokio::time::timeout(PATIENCE, server.stopped()).await.expect("the server stops");
    }

    /// Has a device approve another one.
    pub async fn approve(&self, device: &str, other: &str) {
        let [device, other] = [device, other].map(|name| DeviceId::new(name).unwrap());
        let change = ContactChange::Set(other, Some(ContactState::Approved));
        self.relay.change_contacts(&device, change, None, Instant::now()).await.unwrap();
    }

    /// Where operators are answered.
    pub fn operators(&self) -> SocketAddr {
        self.server().address(Port::Operators).unwrap()
    }

    /// The server itself.
    pub fn server(&self) -> &Server {
        self.server.as_ref().unwrap()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

/// Runs `work` with a deadline.
pub async fn within<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, work).await.expect("in time")
}

/// Now, in Unix seconds.
#[expect(clippy::disallowed_methods, reason = "the server judges by the machine's clock")]
pub fn unix_seconds() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}
