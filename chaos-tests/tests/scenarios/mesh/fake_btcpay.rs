//! A fake BTCPay server that also simulates the payers.
//!
//! The server goes down on demand, loses responses to requests that it has processed, and sends
//! webhooks repeatedly and in random order.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use heliograph_chaos_tests::cluster::ClusterOptions;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Method, Request, Response, body::Incoming, client::conn::http1 as client,
    server::conn::http1 as server, service::service_fn,
};
use hyper_util::rt::TokioIo;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};
use ring::hmac;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

/// HMAC key that signs the webhooks.
const WEBHOOK_SECRET: &str = "a secret of the webhook";
/// Probability that the response to a processed request is lost.
const RESPONSE_LOSS_RATE: f64 = 0.2;
/// Delay between webhook delivery attempts. The real BTCPay server waits longer.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time for a node to respond to a webhook.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(15);
/// Webhook events sent for each paid invoice. Each is delivered at least once.
const EVENT_TYPES: [&str; 4] =
    ["InvoiceCreated", "InvoiceProcessing", "InvoiceSettled", "InvoiceSettled"];

/// A running fake BTCPay server.
pub(crate) struct FakeBtcPay {
    address: SocketAddr,
    store: Arc<Mutex<Store>>,
    secrets_dir: TempDir,
    _server: JoinSet<()>,
}

struct Store {
    invoices: Vec<Value>,
    /// Amounts of all payments, by order id.
    payments: BTreeMap<String, Vec<String>>,
    is_down: bool,
    rng: SmallRng,
}

impl FakeBtcPay {
    /// Starts the server on a free loopback port.
    pub(crate) async fn start(seed: u64) -> Result<Self> {
        let secrets_dir = tempfile::tempdir()?;
        std::fs::write(secrets_dir.path().join("key"), "key")?;
        std::fs::write(secrets_dir.path().join("secret"), WEBHOOK_SECRET)?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let rng = SmallRng::seed_from_u64(seed);
        let store = Store { invoices: Vec::new(), payments: BTreeMap::new(), is_down: false, rng };
        let store = Arc::new(Mutex::new(store));
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(listener, Arc::clone(&store)));
        Ok(Self { address, store, secrets_dir, _server: tasks })
    }

    /// Configures the cluster to use this server for billing.
    pub(crate) fn configure(&self, options: &mut ClusterOptions) {
        let file = |name: &str| self.secrets_dir.path().join(name).display().to_string();
        let settings = [
            ("URL", format!("http://{}", self.address)),
            ("STORE", "store".to_owned()),
            ("API_KEY_FILE", file("key")),
            ("WEBHOOK_SECRET_FILE", file("secret")),
        ];
        let settings =
            settings.map(|(key, value)| (format!("HELIOGRAPH_MESH__BILLING__{key}"), value));
        options.settings.extend(settings);
    }

    fn store(&self) -> MutexGuard<'_, Store> {
        self.store.lock().expect("no thread panics while holding the lock")
    }

    /// Makes the fake payment server unavailable if `is_down` is `true`, and available again
    /// otherwise.
    pub(crate) fn set_down(&self, is_down: bool) {
        self.store().is_down = is_down;
    }

    /// Pays the invoice at `checkout_url`, then retries each webhook until a node accepts it.
    pub(crate) async fn pay(&self, checkout_url: &str, nodes: &[SocketAddr]) -> Result<()> {
        let (order, mut event_types) = {
            let mut store = self.store();
            let Store { invoices, payments, rng, .. } = &mut *store;
            let invoice =
                invoices.iter_mut().find(|invoice| invoice["checkoutLink"] == checkout_url);
            let invoice = invoice
                .with_context(|| format!("no invoice has the checkout URL {checkout_url}"))?;
            ensure!(
                invoice["status"] != "Settled",
                "the invoice at {checkout_url} is already paid"
            );
            invoice["status"] = "Settled".into();
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let order = text(&invoice["metadata"]["orderId"]);
            payments.entry(order.clone()).or_default().push(text(&invoice["amount"]));
            let mut event_types = EVENT_TYPES;
            event_types.shuffle(rng);
            (order, event_types)
        };
        for event_type in &mut event_types {
            while !self.send_webhook(&order, event_type, nodes).await {
                sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Sends one webhook to a random node. Returns `true` if the node responds with 200.
    async fn send_webhook(&self, order: &str, event_type: &str, nodes: &[SocketAddr]) -> bool {
        let (node, delivery_id) = {
            let mut store = self.store();
            if store.is_down {
                return false;
            }
            (nodes[store.rng.random_range(0..nodes.len())], store.rng.random::<u64>())
        };
        let payload = json!({ "type": event_type, "deliveryId": delivery_id, "metadata": { "orderId": order } });
        let payload = payload.to_string();
        let key = hmac::Key::new(hmac::HMAC_SHA256, WEBHOOK_SECRET.as_bytes());
        let signature = format!("sha256={}", hex::encode(hmac::sign(&key, payload.as_bytes())));
        let request = Request::post("/api/v1/mesh/billing/webhook/btcpay")
            .header("host", node.to_string())
            .header("btcpay-sig", signature)
            .body(Full::<Bytes>::from(payload));
        let Ok(request) = request else { return false };
        matches!(timeout(WEBHOOK_TIMEOUT, send(node, request)).await, Ok(Ok(200)))
    }

    /// Returns the amounts of all payments, by order id.
    pub(crate) fn payments(&self) -> BTreeMap<String, Vec<String>> {
        self.store().payments.clone()
    }
}

async fn send(node: SocketAddr, request: Request<Full<Bytes>>) -> Result<u16> {
    let stream = TokioIo::new(TcpStream::connect(node).await?);
    let (mut sender, connection) = client::handshake(stream).await?;
    // The connection task ends when `sender` is dropped.
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?.status().as_u16())
}

async fn serve(listener: TcpListener, store: Arc<Mutex<Store>>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let store = Arc::clone(&store);
        let service = service_fn(move |request: Request<Incoming>| {
            let store = Arc::clone(&store);
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await?.to_bytes();
                let mut store = store.lock().expect("no thread panics while holding the lock");
                store.handle_request(&head.method, head.uri.query().unwrap_or_default(), &body)
            }
        });
        connections.spawn(async move {
            // An error is expected when a response is dropped on purpose.
            let _ = server::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        });
        while connections.try_join_next().is_some() {}
    }
}

impl Store {
    /// Creates an invoice or lists the invoices of an order. An error closes the connection without
    /// a response.
    fn handle_request(
        &mut self,
        method: &Method,
        query: &str,
        body: &[u8],
    ) -> Result<Response<Full<Bytes>>> {
        ensure!(!self.is_down, "the billing server is down");
        let response = if method == Method::POST {
            let mut invoice: Value = serde_json::from_slice(body)?;
            let id = format!("invoice-{}", self.invoices.len());
            invoice["checkoutLink"] = format!("https://pay.example.org/i/{id}").into();
            invoice["id"] = id.into();
            invoice["status"] = "New".into();
            self.invoices.push(invoice.clone());
            invoice
        } else {
            let id = query.split('&').find_map(|parameter| parameter.strip_prefix("orderId="));
            let id = id.context("the query should have the parameter `orderId`")?;
            let is_for_order = |invoice: &&Value| invoice["metadata"]["orderId"] == id;
            self.invoices.iter().filter(is_for_order).cloned().collect()
        };
        ensure!(!self.rng.random_bool(RESPONSE_LOSS_RATE), "response dropped on purpose");
        Ok(Response::new(Full::from(response.to_string())))
    }
}
