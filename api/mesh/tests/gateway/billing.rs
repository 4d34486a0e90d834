//! Plans are paid for at a server that does what BTCPay does, and worse: it loses answers, tells things twice, late and in
//! another order, and lies.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use heliograph_mesh::{Billing, Config as MeshConfig, Plan};
use heliograph_mesh_radio::{Config, Seed, start};
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Bytes;
use metrics_exporter_prometheus::PrometheusBuilder;
use ring::hmac;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::support::{Node, PATIENCE, User, Writer, cluster, free, serve};

const SECRET: &str = "a secret of the webhook";

/// The server's store.
#[derive(Default)]
struct Store {
    invoices: Vec<Value>,
    /// Answers that get lost after the invoice was made.
    lost: usize,
    is_away: bool,
    /// The order of which it tells nonsense.
    garbled: Option<String>,
}

#[derive(Clone)]
struct Server {
    address: SocketAddr,
    store: Arc<Mutex<Store>>,
}

impl Server {
    async fn open() -> Self {
        let store = Arc::default();
        let shared = Arc::clone(&store);
        let address = serve(move |request| answer(&shared, &request)).await;
        Self { address, store }
    }

    /// An invoice has become this.
    fn set(&self, number: usize, changes: &Value) {
        let mut store = self.store.lock().unwrap();
        for (name, value) in changes.as_object().unwrap() {
            store.invoices[number][name] = value.clone();
        }
    }

    fn invoices(&self) -> usize {
        self.store.lock().unwrap().invoices.len()
    }

    /// Tells the gateway of an invoice, signed by whoever has this secret. Bodies differ from one delivery to the next.
    async fn tell(&self, node: &Node, number: usize, kind: &str, secret: &str) -> u16 {
        let metadata = self.store.lock().unwrap().invoices[number]["metadata"].clone();
        let told =
            json!({ "type": kind, "deliveryId": rand::random::<u64>(), "metadata": metadata });
        let body = serde_json::to_string_pretty(&told).unwrap();
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let signature = format!("sha256={}", hex::encode(hmac::sign(&key, body.as_bytes())));
        let path = "/api/v1/mesh/billing/webhook/btcpay";
        let request =
            Request::post(path).header("host", "localhost").header("btcpay-sig", signature);
        let request = request.body(Full::<Bytes>::from(body)).unwrap();
        crate::support::send(node.web, request).await.0
    }
}

/// An error ends the connection without an answer.
fn answer(store: &Mutex<Store>, request: &Request<Bytes>) -> Result<Response<Full<Bytes>>, String> {
    assert_eq!(request.uri().path(), "/api/v1/stores/store/invoices");
    assert_eq!(request.headers()["authorization"], "token key");
    let mut store = store.lock().unwrap();
    if store.is_away {
        return Err("away".into());
    }
    let answer = match request.uri().query() {
        Some(query) => {
            let id = query.strip_prefix("orderId=").unwrap();
            if store.garbled.as_deref() == Some(id) {
                return Ok(Response::new(Full::from("<html>")));
            }
            let of_order = |invoice: &&Value| invoice["metadata"]["orderId"] == id;
            store.invoices.iter().filter(of_order).cloned().collect()
        }
        None => {
            let mut invoice: Value = serde_json::from_slice(request.body()).unwrap();
            let id = format!("invoice-{}", store.invoices.len());
            invoice["checkoutLink"] = format!("https://pay.example.org/i/{id}").into();
            invoice["id"] = id.into();
            invoice["status"] = "New".into();
            invoice["additionalStatus"] = "None".into();
            store.invoices.push(invoice.clone());
            if store.lost > 0 {
                store.lost -= 1;
                return Err("lost".into());
            }
            invoice
        }
    };
    Ok(Response::new(Full::from(answer.to_string())))
}

async fn shop() -> (Server, Node, User) {
    let server = Server::open().await;
    let plan = |name: &str, messages, price: Option<&str>| Plan {
        name: name.into(),
        messages: Some(messages),
        price: price.map(str::to_owned),
        ..Plan::default()
    };
    let billing = Billing {
        url: format!("http://{}", server.address),
        store: "store".into(),
        currency: "USD".into(),
        api_key: "key".to_owned().into(),
        webhook_secrets: vec!["the next one".to_owned().into(), SECRET.to_owned().into()],
    };
    let plans = vec![plan("free", 0, None), plan("wanderer", 50, Some("4.99"))];
    let config = MeshConfig { plans, billing: Some(billing), ..MeshConfig::at(free()) };
    let node = Node::with(&cluster(), config);
    let user = User::sign_in(node.web, 1).await;
    (server, node, user)
}

/// The account's plan, and how many months it lasts.
async fn plan(user: &User) -> (String, u64) {
    let (_, has) = user.ask("GET", "billing/subscription", Value::Null).await;
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let left = has["until"].as_u64().map_or(0, |until| until.saturating_sub(now));
    (has["plan"]["name"].as_str().unwrap().to_owned(), (left + 100) / (30 * 24 * 60 * 60))
}

async fn buy(user: &User, months: u32) -> (u16, Value) {
    let wish = json!({ "plan": "wanderer", "months": months });
    user.ask("POST", "billing/invoices", wish).await
}

#[tokio::test]
async fn who_has_paid_has_the_plan_once() {
    let (server, node, user) = shop().await;
    assert_eq!(plan(&user).await, ("free".into(), 0));
    let (status, order) = buy(&user, 3).await;
    assert_eq!((status, &order["amount"]), (201, &json!("14.97")), "{order}");
    assert_eq!(order["checkout"], "https://pay.example.org/i/invoice-0");
    // A hint is no proof, and nobody else may give one.
    assert_eq!(server.tell(&node, 0, "InvoiceSettled", SECRET).await, 200);
    assert_eq!(plan(&user).await.0, "free");
    server.set(0, &json!({ "status": "Settled" }));
    assert_eq!(server.tell(&node, 0, "InvoiceSettled", "guessed").await, 401);
    assert_eq!(plan(&user).await.0, "free");
    // Twice, and in another order.
    for kind in ["InvoiceSettled", "InvoiceProcessing", "InvoiceSettled", "InvoiceCreated"] {
        assert_eq!(server.tell(&node, 0, kind, SECRET).await, 200);
        assert_eq!(plan(&user).await, ("wanderer".into(), 3));
    }
    // What is not ours is answered, or the server would hold back all others for an hour.
    server.set(0, &json!({ "metadata": { "orderId": "of another shop" } }));
    assert_eq!(server.tell(&node, 0, "InvoiceSettled", SECRET).await, 200);
}

#[tokio::test]
async fn without_a_webhook_it_is_found_when_somebody_looks() {
    let (server, node, user) = shop().await;
    let (_, order) = buy(&user, 1).await;
    let path = format!("billing/invoices/{}", order["order_id"].as_str().unwrap());
    assert_eq!(user.ask("GET", &path, Value::Null).await.1["state"], "open");
    server.set(0, &json!({ "status": "Settled", "additionalStatus": "PaidOver" }));
    assert_eq!(user.ask("GET", &path, Value::Null).await.1["state"], "paid");
    assert_eq!(plan(&user).await, ("wanderer".into(), 1));
    // Somebody wants the rest back.
    let orders = node.oversee("orders").await;
    assert_eq!(orders["orders"][0]["is_overpaid"], true, "{orders}");
    let stranger = User::sign_in(user.node, 2).await;
    assert_eq!(stranger.ask("GET", &path, Value::Null).await.0, 404);
}

#[tokio::test]
async fn who_has_paid_has_the_plan_though_nobody_tells_and_another_order_fails() {
    let (server, _node, user) = shop().await;
    let mut ids = Vec::new();
    for number in 0..2 {
        ids.push(buy(&user, 1).await.1["order_id"].as_str().unwrap().to_owned());
        server.set(number, &json!({ "status": "Settled" }));
    }
    // The one that is asked for first.
    server.store.lock().unwrap().garbled = ids.into_iter().min();
    assert_eq!(plan(&user).await.0, "free");
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
    let granted = async {
        while plan(&user).await != ("wanderer".into(), 1) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE / 2, granted).await.expect("the first round finds it");
}

#[tokio::test]
async fn what_was_paid_otherwise_than_asked_gives_nothing() {
    let (server, node, user) = shop().await;
    for (number, lie) in [
        json!({ "status": "Settled", "amount": "0.01" }),
        json!({ "status": "Settled", "currency": "JPY" }),
        json!({ "status": "Expired", "additionalStatus": "PaidPartial" }),
    ]
    .iter()
    .enumerate()
    {
        let (_, order) = buy(&user, 1).await;
        server.set(number, lie);
        assert_eq!(server.tell(&node, number, "InvoiceSettled", SECRET).await, 200);
        let path = format!("billing/invoices/{}", order["order_id"].as_str().unwrap());
        assert_eq!(user.ask("GET", &path, Value::Null).await.1["state"], "odd", "{lie}");
    }
    assert_eq!(plan(&user).await.0, "free");
    // Until the operator marks it as paid.
    server.set(2, &json!({ "status": "Settled", "additionalStatus": "Marked" }));
    assert_eq!(server.tell(&node, 2, "InvoiceSettled", SECRET).await, 200);
    assert_eq!(plan(&user).await, ("wanderer".into(), 1));
}

#[tokio::test]
async fn an_order_ends_with_its_invoice_until_somebody_pays_late() {
    let (server, node, user) = shop().await;
    let (_, order) = buy(&user, 1).await;
    let path = format!("billing/invoices/{}", order["order_id"].as_str().unwrap());
    for (becomes, state) in [
        (json!({ "status": "Expired" }), "over"),
        (json!({ "additionalStatus": "PaidLate" }), "odd"),
        (json!({ "status": "Settled", "additionalStatus": "Marked" }), "paid"),
        // What was paid, and was no money.
        (json!({ "status": "Invalid" }), "over"),
    ] {
        server.set(0, &becomes);
        assert_eq!(server.tell(&node, 0, "any", SECRET).await, 200);
        assert_eq!(user.ask("GET", &path, Value::Null).await.1["state"], state);
        let has = if state == "paid" { ("wanderer".into(), 1) } else { ("free".into(), 0) };
        assert_eq!(plan(&user).await, has, "{becomes}");
    }
}

#[tokio::test]
async fn who_waits_for_a_gateway_is_seen_while_the_server_is_away() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _measured = metrics::set_default_local_recorder(&recorder);
    let (server, node, _) = shop().await;
    let alice = Writer::join(node.web, 1).await;
    let grant = json!({ "account": alice.number, "plan": "wanderer" });
    assert_eq!(node.operate("grants", grant).await.0, 200);
    let (config, seed) = (Config::default(), Seed { identity: [5; 32], run: [6; 32] });
    let radio = start(config, &seed, vec![node.mqtt.clone()]).unwrap();
    let wish = alice.seal(radio.numbers()[0], "hello").await;
    drop(radio);
    assert_eq!(alice.user.ask("POST", "messages", wish).await.0, 202);
    assert_eq!(buy(&alice.user, 1).await.0, 201);
    server.store.lock().unwrap().is_away = true;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
    let seen = async {
        while !recorder.handle().render().contains("heliograph_mesh_waiting_messages 1") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, seen).await.expect("somebody looks");
}

#[tokio::test]
async fn a_lost_answer_makes_no_second_invoice() {
    let (server, node, user) = shop().await;
    server.store.lock().unwrap().lost = 1;
    let wish = json!({ "plan": "wanderer" });
    let ask = || user.ask_once("POST", "billing/invoices", wish.clone(), "my order");
    let (status, problem) = ask().await;
    assert_eq!((status, &problem["code"]), (503, &json!("billing_away")), "{problem}");
    let (status, order) = ask().await;
    assert_eq!((status, server.invoices()), (201, 1), "{order}");
    assert_eq!(ask().await.1, order);
    // The server is away: nobody loses what they have, and it is told again.
    server.set(0, &json!({ "status": "Settled" }));
    server.store.lock().unwrap().is_away = true;
    assert_eq!(server.tell(&node, 0, "InvoiceSettled", SECRET).await, 503);
    assert_eq!(plan(&user).await.0, "free");
    server.store.lock().unwrap().is_away = false;
    assert_eq!(server.tell(&node, 0, "InvoiceSettled", SECRET).await, 200);
    assert_eq!(plan(&user).await, ("wanderer".into(), 1));
    server.store.lock().unwrap().is_away = true;
    assert_eq!(plan(&user).await, ("wanderer".into(), 1));
    assert_eq!(buy(&user, 1).await.0, StatusCode::SERVICE_UNAVAILABLE.as_u16());
}
