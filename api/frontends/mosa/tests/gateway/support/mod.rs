//! Shared test helpers: a server with the MOSA frontend, MOSA requests and WebSocket clients.
#![allow(unreachable_pub, reason = "test binaries have no public API")]

pub mod http;
pub mod ws;

use std::sync::Arc;

use heliograph_cluster_api::{
    ContactChange, ContactState, Contacts as _, RegistrationPolicy, model::DeviceId,
};
use heliograph_http_testkit::{NoAdminAuth, TestServerBuilder};
use heliograph_mosa::MosaFrontend;
use heliograph_server::{HealthFrontend, ListenerConfig, Subnet};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::time::Instant;

pub use heliograph_http_testkit::{TEST_TIMEOUT, TestServer, with_timeout};

/// Listener and MOSA configuration of a test server.
pub struct TestConfig {
    pub port: ListenerConfig,
    pub mosa: heliograph_mosa::MosaConfig,
}

/// Returns a configuration that serves plaintext on a free loopback port.
pub fn test_config() -> TestConfig {
    TestConfig { port: TestServer::plaintext(), mosa: heliograph_mosa::MosaConfig::default() }
}

/// Returns a builder for a server with the MOSA and health frontends.
pub fn server_builder(config: TestConfig) -> TestServerBuilder {
    let metrics = PrometheusBuilder::new().build_recorder().handle();
    TestServer::builder()
        .client_port(config.port)
        .admin_port()
        .frontend(HealthFrontend::new(metrics, Subnet::private()))
        .frontend(NoAdminAuth)
        .frontend(MosaFrontend::new(config.mosa).unwrap())
}

pub fn start_server() -> TestServer {
    start_server_with(test_config())
}

/// Starts a server without the per-address connection limit, because all test clients share one
/// address.
pub fn start_server_with(config: TestConfig) -> TestServer {
    let relay = Arc::new(heliograph_testkit::InMemoryRelay::default());
    relay.update_settings(|settings| settings.connections_per_address = 0);
    server_builder(config).relay(relay).start()
}

/// Starts a second server on the same relay, which acts as another node of the cluster.
pub fn start_peer(server: &TestServer) -> TestServer {
    server_builder(test_config()).relay(Arc::clone(&server.relay)).start()
}

/// Sets the policy that decides which devices may register.
pub fn set_registration_policy(server: &TestServer, registration: RegistrationPolicy) {
    server.relay.update_settings(|settings| settings.registration = registration);
}

/// Marks `other` as an approved contact of `device`.
pub async fn approve_contact(server: &TestServer, device: &str, other: &str) {
    let [device, other] = [device, other].map(|name| DeviceId::new(name).unwrap());
    let change = ContactChange::Set(other, Some(ContactState::Approved));
    server.relay.update_contacts(&device, change, None, Instant::now()).await.unwrap();
}

/// Returns the current Unix time in seconds.
#[expect(
    clippy::disallowed_methods,
    reason = "the server checks request timestamps against the wall clock"
)]
pub fn unix_seconds() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}
