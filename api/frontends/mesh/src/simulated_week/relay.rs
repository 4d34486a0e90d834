//! The real mesh frontend on an in-memory cluster, running on Tokio's paused clock.

use std::{
    sync::{Arc, OnceLock, mpsc},
    time::Duration,
};

use heliograph_cluster_api::{
    Clock, ClusterServices, Entropy, Env,
    entities::{Entities, HandlerRegistry},
};
use heliograph_http_testkit::{Request, TestServer};
use heliograph_server::{Frontend, FrontendContext, ServerBuilder, Subnet};
use heliograph_tasks::Supervisor;
use heliograph_testkit::{InMemoryEntities, with_lost_responses};
use parking_lot::Mutex;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tokio::{io::DuplexStream, task::spawn_blocking, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    MeshConfig, MeshFrontend, Plan, entity_handlers,
    mqtt::{SessionRegistry, connect_in_memory},
};

/// Number of messages that each user may send, and may receive. No user reaches this quota.
pub(super) const QUOTA: u32 = 1_000;
/// Wall-clock time at which the simulation starts, in milliseconds since the Unix epoch.
const START_MS: u64 = 1_800_000_000_000;
/// Real time after which a request that has no response no longer stops the simulated clock.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A wall clock that follows Tokio's clock.
struct PausedClock(Instant);

impl Clock for PausedClock {
    fn wall_ms(&self) -> u64 {
        START_MS + self.0.elapsed().as_millis() as u64
    }
}

struct SeededEntropy(Mutex<StdRng>);

impl Entropy for SeededEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().fill_bytes(bytes);
    }
}

/// Registers the mesh frontend and keeps its MQTT server for in-memory connections.
struct ExposedFrontend(MeshFrontend, Arc<OnceLock<Arc<SessionRegistry>>>);

impl Frontend for ExposedFrontend {
    fn name(&self) -> &'static str {
        "mesh"
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        // Stop the tasks for metrics, payments and webhooks. They play no part in delivery, and a
        // week of their polling would take longer than the rest of the test.
        let stopped = CancellationToken::new();
        stopped.cancel();
        let context = FrontendContext { tasks: Supervisor::new(stopped), ..context.clone() };
        let Self(frontend, registry) = *self;
        registry.get_or_init(|| frontend.register_services(&context, builder));
    }
}

/// A relay that serves web users over HTTP, and gateways over in-memory MQTT connections.
pub(super) struct Relay {
    server: TestServer,
    registry: Arc<SessionRegistry>,
}

impl Relay {
    pub(super) fn start(seed: u64) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(PausedClock(Instant::now()));
        let handlers = HandlerRegistry::new(entity_handlers()).unwrap();
        let backend = Arc::new(InMemoryEntities::with_timers(handlers, Arc::clone(&clock)));
        tokio::spawn(Arc::clone(&backend).run_timers());
        let entropy = Arc::new(SeededEntropy(Mutex::new(StdRng::seed_from_u64(seed))));
        let (entities, env) =
            (with_lost_responses(&Entities::new(backend)), Env { clock, entropy });
        let (messages, answers) = (Some(QUOTA), Some(QUOTA));
        let config = MeshConfig {
            trusted_networks: Subnet::LOOPBACK.to_vec(),
            plans: vec![Plan { name: "free".into(), messages, answers, ..Plan::default() }],
            ..MeshConfig::new(TestServer::ANY_PORT)
        };
        let registry = Arc::new(OnceLock::new());
        let server = TestServer::builder()
            .frontend(ExposedFrontend(MeshFrontend::new(config).unwrap(), Arc::clone(&registry)))
            .start_with(|cluster| ClusterServices { entities, env, ..cluster });
        Self { server, registry: Arc::clone(registry.get().unwrap()) }
    }

    /// Opens an MQTT connection from a trusted network.
    pub(super) fn connect_gateway(&self) -> DuplexStream {
        let (stream, connection) = connect_in_memory(Arc::clone(&self.registry));
        tokio::spawn(connection);
        stream
    }

    /// Sends a request to the mesh API, asserts that it succeeds, and returns the JSON response.
    pub(super) async fn request(
        &self,
        token: &str,
        method: &str,
        path: &str,
        body: Value,
    ) -> Value {
        // Tokio advances a paused clock while a task waits for a socket, unless a blocking task is
        // running. This task therefore stops the clock until the function returns.
        let (_running, finished) = mpsc::channel::<()>();
        spawn_blocking(move || finished.recv_timeout(REQUEST_TIMEOUT));
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = Request::new(method, &format!("/api/v1/mesh/{path}"))
            .header("connection", "close")
            .token(token)
            .json(body);
        let response = request.send(self.server.address).await;
        assert!((200..300).contains(&response.status), "{method} {path}: {response:?}");
        response.json()
    }
}
