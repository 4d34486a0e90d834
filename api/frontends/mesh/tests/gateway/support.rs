//! Shared test helpers: an in-memory cluster, its nodes, and web users.
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ed25519_dalek::{Signer as _, SigningKey};
use futures_util::FutureExt as _;
use heliograph_cluster_api::{ClusterServices, entities::HandlerRegistry};
use heliograph_http_testkit::{NoAdminAuth, Request, TestServer};
use heliograph_mesh::{MeshConfig, MeshFrontend};
use heliograph_mesh_wire::{Data, NodeNum, SecretKey};
use heliograph_server::Subnet;
use heliograph_testkit::eventually;
pub use heliograph_testkit::free_addr;
use http::Response;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    body::{Bytes, Incoming},
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::time::{error::Elapsed, timeout};

/// Timeout for each test step. The value is high because simulated packets take seconds of airtime.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Moves the clock of the test's runtime forward. The wall clock does not change.
pub fn skip_time(duration: Duration) {
    tokio::time::pause();
    // The first poll moves the clock. Waiting would let other tasks run while the clock is paused.
    let _ = tokio::time::advance(duration).now_or_never();
    tokio::time::resume();
}

/// Waits for radio traffic with a clock that runs up to 10 times as fast, because the relay and the
/// simulated radios need seconds for each packet. Fails after [`TEST_TIMEOUT`] of real time.
///
/// The clock moves in small steps, so that a response over loopback arrives before its deadline.
pub async fn fast_forward<T>(future: impl Future<Output = T>) -> Result<T, Elapsed> {
    const STEP: Duration = Duration::from_millis(5);
    let mut future = pin!(future);
    for _ in 0..TEST_TIMEOUT.as_millis() / STEP.as_millis() {
        if let Ok(output) = timeout(STEP, &mut future).await {
            return Ok(output);
        }
        skip_time(9 * STEP);
    }
    timeout(STEP, future).await
}

pub fn fake_cluster() -> ClusterServices {
    fake_cluster_with(Arc::default())
}

pub fn fake_cluster_with(relay: Arc<heliograph_testkit::InMemoryRelay>) -> ClusterServices {
    let handlers = HandlerRegistry::new(heliograph_mesh::entity_handlers()).unwrap();
    heliograph_testkit::cluster_with(relay, handlers)
}

/// Returns a cluster and its entity backend, through which a test replaces secrets.
pub fn fake_cluster_with_secrets() -> (ClusterServices, Arc<heliograph_testkit::InMemoryEntities>) {
    let handlers = HandlerRegistry::new(heliograph_mesh::entity_handlers()).unwrap();
    let backend = Arc::new(heliograph_testkit::InMemoryEntities::new(handlers));
    let entities = heliograph_cluster_api::entities::Entities::new(backend.clone());
    (ClusterServices { entities, ..fake_cluster() }, backend)
}

/// A test node that serves web users, operators and radios.
pub struct MeshTestNode {
    _server: TestServer,
    pub client_addr: SocketAddr,
    pub admin_addr: SocketAddr,
    pub mqtt_url: String,
}

impl MeshTestNode {
    pub fn start(cluster: &ClusterServices) -> Self {
        Self::start_with(cluster, MeshConfig::new(free_addr()))
    }

    /// Starts a node that trusts radios on loopback addresses.
    pub fn start_with(cluster: &ClusterServices, config: MeshConfig) -> Self {
        Self::start_frontend(
            cluster,
            MeshConfig { trusted_networks: Subnet::LOOPBACK.to_vec(), ..config },
        )
    }

    /// Starts a node that requires a password from every gateway.
    pub fn start_untrusting(cluster: &ClusterServices) -> Self {
        Self::start_frontend(cluster, MeshConfig::new(free_addr()))
    }

    pub fn start_frontend(cluster: &ClusterServices, config: MeshConfig) -> Self {
        let mqtt_url = format!("mqtt://{}", config.listen);
        let server = TestServer::builder()
            .admin_port()
            .frontend(MeshFrontend::new(config).unwrap())
            .frontend(NoAdminAuth)
            .start_with(|_| cluster.clone());
        let (client_addr, admin_addr) = (server.address, server.admin_addr());
        Self { _server: server, client_addr, admin_addr, mqtt_url }
    }

    /// Registers a radio as a gateway that may connect from any network, and returns its password.
    pub async fn add_gateway(&self, radio: NodeNum) -> String {
        let (status, login) = self.admin_post("gateways", json!({ "node_id": radio })).await;
        assert_eq!(status, 200, "{login}");
        login["password"].as_str().unwrap().to_owned()
    }

    /// Sends a POST request to the admin API and returns the status and JSON body.
    pub async fn admin_post(&self, path: &str, body: Value) -> (u16, Value) {
        send_json(self.admin_addr, admin_request("POST", path).json(body)).await
    }

    /// Admits `gateway` on the login of another gateway, and returns the status of the response.
    pub async fn admit_gateway(&self, gateway: NodeNum, login: NodeNum) -> u16 {
        let request = admin_request("PUT", &format!("gateways/{gateway}/login"));
        send_json(self.admin_addr, request.json(json!({ "login": login }))).await.0
    }

    /// Waits until the `field` of a gateway's health has the `expected` value. Returns the health.
    pub async fn wait_for_health(&self, gateway: NodeNum, field: &str, expected: Value) -> Value {
        eventually(&format!("{field} of {gateway} is {expected}"), TEST_TIMEOUT, async || {
            let health = self.admin_get(&format!("gateways/{gateway}")).await["health"].take();
            if health[field] == expected { Ok(health) } else { Err(health) }
        })
        .await
    }

    /// Sends a PUT request without a body to the admin API and returns the status and JSON body.
    pub async fn admin_put(&self, path: &str) -> (u16, Value) {
        send_json(self.admin_addr, admin_request("PUT", path)).await
    }

    /// Pins `key` for `radio`, and returns the status of the response.
    pub async fn pin_key(&self, radio: NodeNum, key: &Value) -> u16 {
        let request = admin_request("PUT", &format!("nodes/{radio}/key"));
        send_json(self.admin_addr, request.json(json!({ "public_key": key }))).await.0
    }

    /// Sends a DELETE request to the admin API and returns the status and JSON body.
    pub async fn admin_delete(&self, path: &str) -> (u16, Value) {
        send_json(self.admin_addr, admin_request("DELETE", path)).await
    }

    /// Sends a GET request to the admin API, asserts status 200 and returns the JSON body.
    pub async fn admin_get(&self, path: &str) -> Value {
        admin_request("GET", path).send(self.admin_addr).await.expect_status(200).json()
    }
}

fn admin_request(method: &str, path: &str) -> Request {
    Request::new(method, &format!("/admin/v1/mesh/{path}")).timeout(TEST_TIMEOUT)
}

/// A web user with a bearer token.
pub struct TestUser {
    pub addr: SocketAddr,
    pub token: String,
}

impl TestUser {
    pub async fn sign_in(addr: SocketAddr, secret: u8) -> Self {
        Self::sign_in_as(addr, secret, None).await.0
    }

    /// Signs in as a client that knows its account by `node_id`. Also returns the response.
    pub async fn sign_in_as(
        addr: SocketAddr,
        secret: u8,
        node_id: Option<NodeNum>,
    ) -> (Self, Value) {
        let key = SigningKey::from_bytes(&[secret; 32]);
        let public = STANDARD.encode(key.verifying_key().as_bytes());
        let mut user = Self { addr, token: String::new() };
        let query = public.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
        let path = format!("auth/challenge?public_key={query}");
        let (status, challenge) = user.request("GET", &path, Value::Null).await;
        assert_eq!(status, 200, "{challenge}");
        let signature = key.sign(challenge["text"].as_str().unwrap().as_bytes());
        let proof = json!({
            "public_key": public,
            "challenge": challenge["challenge"],
            "signature": STANDARD.encode(signature.to_bytes()),
            "node_id": node_id,
        });
        let (status, response) = user.request("POST", "auth/token", proof.clone()).await;
        assert_eq!(status, 200, "{response}");
        assert_eq!(
            user.request("POST", "auth/token", proof).await.0,
            401,
            "a sign-in challenge should work only once"
        );
        user.token = response["token"].as_str().unwrap().to_owned();
        (user, response)
    }

    /// Creates an API request that has the user's token.
    pub fn new_request(&self, method: &str, path: &str) -> Request {
        Request::new(method, &format!("/api/v1/mesh/{path}"))
            .token(&self.token)
            .timeout(TEST_TIMEOUT)
    }

    pub async fn request(&self, method: &str, path: &str, body: Value) -> (u16, Value) {
        self.request_with_key(method, path, body, "").await
    }

    /// Sends an API request with an idempotency key. An empty key omits the header.
    ///
    /// Retries a rate-limited request, as a real client does. A test that polls for a state can use
    /// up the account's rate limit, and its next request would otherwise fail.
    pub async fn request_with_key(
        &self,
        method: &str,
        path: &str,
        body: Value,
        idempotency_key: &str,
    ) -> (u16, Value) {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request =
            self.new_request(method, path).header("idempotency-key", idempotency_key).json(body);
        eventually("the account's rate limit allows the request", TEST_TIMEOUT, async || {
            let (status, body) = send_json(self.addr, request.clone()).await;
            if body["code"] == "rate_limited" { Err(body) } else { Ok((status, body)) }
        })
        .await
    }

    /// Waits until the message `id` reaches `state`.
    pub async fn wait_for_state(&self, id: &str, state: &str) {
        let condition = format!("the message is {state}");
        let wait = eventually(&condition, 10 * TEST_TIMEOUT, async || {
            self.request("GET", &format!("messages/{id}"), Value::Null).await.1["state"] == state
        });
        fast_forward(wait).await.expect(&condition);
    }

    /// Opens a stream of the server-sent events whose ids are greater than `after`.
    pub async fn open_stream(&self, after: u64) -> Incoming {
        let request = self.new_request("GET", "messages/stream").header("last-event-id", after);
        request.open(self.addr).await.into_body()
    }

    /// Returns the id and data of the first server-sent event whose id is greater than `after`.
    pub async fn next_event(&self, after: u64) -> (u64, Value) {
        let mut body = self.open_stream(after).await;
        let frame = timeout(TEST_TIMEOUT, body.frame()).await.unwrap().unwrap().unwrap();
        let text = String::from_utf8(frame.into_data().unwrap().to_vec()).unwrap();
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        (field("id: ").parse().unwrap(), serde_json::from_str(field("data: ")).unwrap())
    }

    /// Waits until the API lists the radio with its public key, and returns the radio's entry.
    pub async fn wait_for_radio(&self, node: NodeNum) -> Value {
        eventually("a gateway discovers the radio", TEST_TIMEOUT, async || {
            let (status, radio) = self.request("GET", &format!("nodes/{node}"), Value::Null).await;
            if status == 200 && !radio["public_key"].is_null() { Ok(radio) } else { Err(radio) }
        })
        .await
    }
}

/// A web user who has a mesh node number and encrypts messages like the web app.
pub struct TestSender {
    pub user: TestUser,
    pub key: SecretKey,
    pub number: NodeNum,
}

impl TestSender {
    pub async fn register(addr: SocketAddr, secret: u8) -> Self {
        let user = TestUser::sign_in(addr, secret).await;
        let key = SecretKey::new([secret + 100; 32]);
        let body = json!({ "public_key": STANDARD.encode(key.public_key()), "name": "Alice" });
        let (status, addr) = user.request("PUT", "account/node", body).await;
        assert_eq!(status, 200, "{addr}");
        let number = addr["node_id"].as_str().unwrap().parse().unwrap();
        Self { user, key, number }
    }

    /// Encrypts a text and returns the body of a send request, which the caller can send
    /// repeatedly.
    pub async fn encrypt(&self, to: NodeNum, text: &str) -> Value {
        let radio = self.user.wait_for_radio(to).await;
        let radio_key = STANDARD.decode(radio["public_key"].as_str().unwrap()).unwrap();
        let shared_key = self.key.shared_key(&radio_key.try_into().unwrap()).unwrap();
        let (_, ids) = self.user.request("POST", "packet-ids", json!({ "count": 1 })).await;
        let id = u32::try_from(ids["packet_ids"][0].as_u64().unwrap()).unwrap();
        let payload = STANDARD.encode(shared_key.encrypt(&Data::text(text), self.number, id, 7));
        json!({
            "target_node_id": to,
            "message_id": format!("m{id}"),
            "sealed": [{ "packet_id": id, "payload": payload }],
        })
    }

    pub async fn send_text(&self, to: NodeNum, text: &str) -> (u16, Value) {
        let body = self.encrypt(to, text).await;
        self.user.request("POST", "messages", body).await
    }
}

/// Starts an HTTP server on loopback. A handler error closes the connection without a response.
pub async fn spawn_http_server<F>(handler: F) -> SocketAddr
where
    F: Fn(http::Request<Bytes>) -> Result<Response<Full<Bytes>>, String> + Clone + Send + 'static,
{
    spawn_async_http_server(move |request| std::future::ready(handler(request))).await
}

/// Like [`spawn_http_server`], with a handler that can delay its response.
pub async fn spawn_async_http_server<F, R>(handler: F) -> SocketAddr
where
    F: Fn(http::Request<Bytes>) -> R + Clone + Send + 'static,
    R: Future<Output = Result<Response<Full<Bytes>>, String>> + Send + 'static,
{
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let handler = handler.clone();
            let service = service_fn(move |request: http::Request<Incoming>| {
                let handler = handler.clone();
                async move {
                    let (parts, body) = request.into_parts();
                    let body = body.collect().await.unwrap().to_bytes();
                    handler(http::Request::from_parts(parts, body)).await
                }
            });
            let http = hyper::server::conn::http1::Builder::new();
            tokio::spawn(http.serve_connection(TokioIo::new(stream), service));
        }
    });
    address
}

/// Sends an HTTP request and returns the status and JSON body.
async fn send_json(to: SocketAddr, request: Request) -> (u16, Value) {
    let response = request.send(to).await;
    (response.status, response.json())
}
