//! Tests for buying plans through a fake BTCPay server.
//!
//! The fake server can be slow, fail, hang and drop responses. It also sends duplicate, late,
//! reordered and false webhooks.

mod account_orders;

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::{join_all, select_all};
use heliograph_cluster_api::{
    ClusterServices,
    entities::{EntityId, EntityKind, Row, RowPolicy, Transaction, TxnError},
};
use heliograph_mesh::{BillingConfig, MeshConfig, Plan};
use heliograph_mesh_sim::{RadioSimConfig, Seed, start};
use heliograph_testkit::{InMemoryEntities, cluster_around, eventually};
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Bytes;
use metrics_exporter_prometheus::PrometheusBuilder;
use ring::hmac;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    restore::{new_entities, restored},
    support::{
        MeshTestNode, TEST_TIMEOUT, TestSender, TestUser, fake_cluster, free_addr, skip_time,
        spawn_async_http_server,
    },
};

const SECRET: &str = "a secret of the webhook";

/// The invoices and injected faults of the fake BTCPay server.
#[derive(Default)]
struct FakeStore {
    invoices: Vec<Value>,
    /// Number of responses to drop after the invoice has been created.
    responses_to_drop: usize,
    is_down: bool,
    /// Time between handling a request and responding to it.
    delay: Duration,
    /// Number of requests that the server has handled.
    requests: usize,
    /// Whether a node has requested a page of all invoices.
    was_listed: bool,
    /// The status with which the server responds to every request, as it does for a wrong URL.
    forced_status: Option<u16>,
    /// The id of an order for which the fake server returns invalid JSON.
    garbled_order: Option<String>,
}

#[derive(Clone)]
struct FakeBtcPay {
    address: SocketAddr,
    store: Arc<Mutex<FakeStore>>,
}

impl FakeBtcPay {
    async fn start() -> Self {
        let store = Arc::<Mutex<FakeStore>>::default();
        let shared = Arc::clone(&store);
        let respond = move |request: Request<Bytes>| {
            let response = handle_request(&shared, &request);
            let delay = shared.lock().unwrap().delay;
            async move {
                tokio::time::sleep(delay).await;
                response
            }
        };
        let address = spawn_async_http_server(respond).await;
        Self { address, store }
    }

    /// Overwrites fields of the invoice at `index` with the fields of `changes`.
    fn update_invoice(&self, index: usize, changes: &Value) {
        let mut store = self.store.lock().unwrap();
        for (name, value) in changes.as_object().unwrap() {
            store.invoices[index][name] = value.clone();
        }
    }

    fn invoice_count(&self) -> usize {
        self.store.lock().unwrap().invoices.len()
    }

    /// Sends the node a webhook about an invoice, signed with `secret`, and returns the HTTP
    /// status. Each delivery has a different body.
    async fn send_webhook(
        &self,
        node: &MeshTestNode,
        index: usize,
        kind: &str,
        secret: &str,
    ) -> u16 {
        let metadata = self.store.lock().unwrap().invoices[index]["metadata"].clone();
        let event =
            json!({ "type": kind, "deliveryId": rand::random::<u64>(), "metadata": metadata });
        let body = serde_json::to_string_pretty(&event).unwrap();
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let signature = format!("sha256={}", hex::encode(hmac::sign(&key, body.as_bytes())));
        let path = "/api/v1/mesh/billing/webhook/btcpay";
        let request = heliograph_http_testkit::Request::new("POST", path).timeout(TEST_TIMEOUT);
        request.header("btcpay-sig", signature).body(body).send(node.client_addr).await.status
    }
}

/// Handles a request to the fake BTCPay API. An error closes the connection without a response.
fn handle_request(
    store: &Mutex<FakeStore>,
    request: &Request<Bytes>,
) -> Result<Response<Full<Bytes>>, String> {
    assert_eq!(request.uri().path(), "/api/v1/stores/store/invoices");
    assert_eq!(request.headers()["authorization"], "token key");
    let mut store = store.lock().unwrap();
    store.requests += 1;
    if store.is_down {
        return Err("away".into());
    }
    if let Some(status) = store.forced_status {
        return Ok(Response::builder().status(status).body(Full::from("[]")).unwrap());
    }
    let response = match request.uri().query() {
        Some(query) if query.starts_with("skip=") => {
            store.was_listed = true;
            let mut values = query.split(['=', '&']).filter_map(|value| value.parse().ok());
            let (skip, take) = (values.next().unwrap(), values.next().unwrap());
            store.invoices.iter().rev().skip(skip).take(take).cloned().collect()
        }
        Some(query) => {
            let id = query.split('&').find_map(|it| it.strip_prefix("orderId=")).unwrap();
            if store.garbled_order.as_deref() == Some(id) {
                return Ok(Response::new(Full::from("<html>")));
            }
            let matches_order = |invoice: &&Value| invoice["metadata"]["orderId"] == id;
            let is_listed = |invoice: &&Value| {
                invoice["archived"] != true || query.contains("includeArchived=true")
            };
            store.invoices.iter().filter(matches_order).filter(is_listed).cloned().collect()
        }
        None => {
            let mut invoice: Value = serde_json::from_slice(request.body()).unwrap();
            let id = format!("invoice-{}", store.invoices.len());
            invoice["checkoutLink"] = format!("https://pay.example.org/i/{id}").into();
            invoice["id"] = id.into();
            invoice["status"] = "New".into();
            invoice["additionalStatus"] = "None".into();
            store.invoices.push(invoice.clone());
            if store.responses_to_drop > 0 {
                store.responses_to_drop -= 1;
                return Err("lost".into());
            }
            invoice
        }
    };
    Ok(Response::new(Full::from(response.to_string())))
}

async fn setup() -> (FakeBtcPay, MeshTestNode, TestUser) {
    setup_on(&fake_cluster()).await
}

async fn setup_on(cluster: &ClusterServices) -> (FakeBtcPay, MeshTestNode, TestUser) {
    let server = FakeBtcPay::start().await;
    let (node, user) = start_node(&server, cluster).await;
    (server, node, user)
}

async fn start_node(server: &FakeBtcPay, cluster: &ClusterServices) -> (MeshTestNode, TestUser) {
    let plan = |name: &str, messages, price: Option<&str>| Plan {
        name: name.into(),
        messages: Some(messages),
        price: price.map(str::to_owned),
        ..Plan::default()
    };
    let billing = BillingConfig {
        url: format!("http://{}", server.address),
        store_id: "store".into(),
        currency: "USD".into(),
        api_key: "key".to_owned().into(),
        webhook_secrets: vec!["the next one".to_owned().into(), SECRET.to_owned().into()],
    };
    let guardian = Plan { nodes: Some(1), ..plan("guardian", 500, Some("9.99")) };
    let plans = vec![plan("free", 0, None), plan("wanderer", 50, Some("4.99")), guardian];
    let config = MeshConfig { plans, billing: Some(billing), ..MeshConfig::new(free_addr()) };
    let node = MeshTestNode::start_with(cluster, config);
    let user = TestUser::sign_in(node.client_addr, 1).await;
    (node, user)
}

/// Returns the name of the account's plan and the number of months that remain.
async fn current_plan(user: &TestUser) -> (String, u64) {
    let (_, subscription) = user.request("GET", "billing/subscription", Value::Null).await;
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let remaining_secs =
        subscription["until"].as_u64().map_or(0, |until| until.saturating_sub(now));
    (
        subscription["plan"]["name"].as_str().unwrap().to_owned(),
        (remaining_secs + 100) / (30 * 24 * 60 * 60),
    )
}

async fn buy(user: &TestUser, months: u32) -> (u16, Value) {
    let request = json!({ "plan": "wanderer", "months": months });
    user.request("POST", "billing/invoices", request).await
}

#[tokio::test]
async fn settled_invoice_grants_plan_exactly_once() {
    let (server, node, user) = setup().await;
    assert_eq!(current_plan(&user).await, ("free".into(), 0));
    let (status, order) = buy(&user, 3).await;
    assert_eq!((status, &order["amount"]), (201, &json!("14.97")), "{order}");
    assert_eq!(order["checkout"], "https://pay.example.org/i/invoice-0");
    // A webhook alone does not prove payment, and a webhook with a wrong signature is rejected.
    assert_eq!(server.send_webhook(&node, 0, "InvoiceSettled", SECRET).await, 200);
    assert_eq!(current_plan(&user).await.0, "free");
    server.update_invoice(0, &json!({ "status": "Settled" }));
    assert_eq!(server.send_webhook(&node, 0, "InvoiceSettled", "guessed").await, 401);
    assert_eq!(current_plan(&user).await.0, "free");
    // Duplicate and reordered webhooks must grant the plan only once.
    for kind in ["InvoiceSettled", "InvoiceProcessing", "InvoiceSettled", "InvoiceCreated"] {
        assert_eq!(server.send_webhook(&node, 0, kind, SECRET).await, 200);
        assert_eq!(current_plan(&user).await, ("wanderer".into(), 3));
    }
    // A webhook for an unknown order must succeed. Otherwise BTCPay would delay all other webhooks
    // for an hour.
    server.update_invoice(0, &json!({ "metadata": { "orderId": "of another shop" } }));
    assert_eq!(server.send_webhook(&node, 0, "InvoiceSettled", SECRET).await, 200);
}

#[tokio::test]
async fn reading_order_detects_payment_without_webhook() {
    let (server, node, user) = setup().await;
    let (_, order) = buy(&user, 1).await;
    let path = format!("billing/invoices/{}", order["order_id"].as_str().unwrap());
    assert_eq!(user.request("GET", &path, Value::Null).await.1["state"], "open");
    server.update_invoice(0, &json!({ "status": "Settled", "additionalStatus": "PaidOver" }));
    assert_eq!(user.request("GET", &path, Value::Null).await.1["state"], "paid");
    assert_eq!(current_plan(&user).await, ("wanderer".into(), 1));
    // The operator must see the overpayment, because the customer may want a refund.
    let orders = node.admin_get("orders").await;
    assert_eq!(orders["orders"][0]["is_overpaid"], true, "{orders}");
    let other_user = TestUser::sign_in(user.addr, 2).await;
    assert_eq!(other_user.request("GET", &path, Value::Null).await.0, 404);
}

#[tokio::test]
async fn reconciler_grants_plan_despite_another_failing_order() {
    let (server, _node, user) = setup().await;
    let mut ids = Vec::new();
    for index in 0..2 {
        ids.push(buy(&user, 1).await.1["order_id"].as_str().unwrap().to_owned());
        server.update_invoice(index, &json!({ "status": "Settled" }));
    }
    // Make the fake billing server return invalid JSON for the order that is polled first. The
    // other order must still be processed.
    server.store.lock().unwrap().garbled_order = ids.into_iter().min();
    assert_eq!(current_plan(&user).await.0, "free");
    skip_time(Duration::from_secs(60));
    eventually("the reconciler grants the plan", TEST_TIMEOUT / 2, async || {
        current_plan(&user).await == ("wanderer".into(), 1)
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn reconciler_reaches_order_behind_10_000_open_orders() {
    #[derive(Serialize, Deserialize)]
    struct OpenOrderRow(u64);
    impl Row for OpenOrderRow {
        const POLICY: RowPolicy = RowPolicy::Client;
    }

    // Fill the list of open orders with ids that sort before the real order's random id.
    let cluster = fake_cluster();
    let open_orders = EntityId::new(EntityKind(26), "all").unwrap();
    for batch in 0..20 {
        let fill = |txn: &mut Transaction<'_>| {
            (0..500)
                .for_each(|index| txn.put(format!("{batch:016x}{index:016x}"), &OpenOrderRow(0)));
            Ok::<_, TxnError>(())
        };
        let key = cluster.entities.new_idempotency_key();
        let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
        cluster.entities.transact(&open_orders, key, deadline, fill).await.unwrap();
    }
    let (server, _node, user) = setup_on(&cluster).await;
    assert_eq!(buy(&user, 1).await.0, 201);
    server.update_invoice(0, &json!({ "status": "Settled" }));
    wait_for_months(&user, 1).await;
    assert_eq!(current_plan(&user).await.0, "wanderer");
}

#[tokio::test]
async fn mismatched_payment_grants_no_plan() {
    let (server, node, user) = setup().await;
    for (index, mismatch) in [
        json!({ "status": "Settled", "amount": "0.01" }),
        json!({ "status": "Settled", "currency": "JPY" }),
        json!({ "status": "Expired", "additionalStatus": "PaidPartial" }),
    ]
    .iter()
    .enumerate()
    {
        let (_, order) = buy(&user, 1).await;
        server.update_invoice(index, mismatch);
        assert_eq!(server.send_webhook(&node, index, "InvoiceSettled", SECRET).await, 200);
        let path = format!("billing/invoices/{}", order["order_id"].as_str().unwrap());
        assert_eq!(user.request("GET", &path, Value::Null).await.1["state"], "odd", "{mismatch}");
    }
    assert_eq!(current_plan(&user).await.0, "free");
    // A partial payment grants the plan once the operator marks the invoice as paid.
    server.update_invoice(2, &json!({ "status": "Settled", "additionalStatus": "Marked" }));
    assert_eq!(server.send_webhook(&node, 2, "InvoiceSettled", SECRET).await, 200);
    assert_eq!(current_plan(&user).await, ("wanderer".into(), 1));
}

/// Changes the invoice at `index`, sends its webhook, and returns the new state of `order`.
async fn state_after(
    (server, node, user): &(FakeBtcPay, MeshTestNode, TestUser),
    (index, order): (usize, &Value),
    changes: Value,
) -> Value {
    server.update_invoice(index, &changes);
    assert_eq!(server.send_webhook(node, index, "any", SECRET).await, 200);
    let path = format!("billing/invoices/{}", order["order_id"].as_str().unwrap());
    user.request("GET", &path, Value::Null).await.1["state"].take()
}

/// <https://github.com/btcpayserver/btcpayserver/issues/2146>
#[tokio::test]
async fn currency_in_another_case_still_grants_plan() {
    let shop = setup().await;
    let (_, order) = buy(&shop.2, 1).await;
    let changes = json!({ "status": "Settled", "currency": "usd" });
    assert_eq!(state_after(&shop, (0, &order), changes).await, "paid");
}

/// BTCPay rounds a price to the decimal places of its currency:
/// <https://github.com/btcpayserver/btcpayserver/pull/2724>.
#[tokio::test]
async fn rounded_amount_grants_plan_only_on_the_orders_own_invoice() {
    let shop = setup().await;
    let (_, order) = buy(&shop.2, 11).await;
    assert_eq!(order["amount"], "54.89");
    for (id, amount, state) in [
        ("created by the buyer", "55", "odd"),
        ("invoice-0", "54", "odd"),
        ("invoice-0", "54.9", "paid"),
        ("invoice-0", "55", "paid"),
    ] {
        let changes = json!({ "status": "Settled", "id": id, "amount": amount });
        assert_eq!(state_after(&shop, (0, &order), changes).await, state, "{id} {amount}");
    }
}

/// BTCPay omits archived invoices unless the request asks for them:
/// <https://github.com/btcpayserver/btcpayserver-doc/issues/854>.
#[tokio::test]
async fn order_follows_archived_invoice() {
    let shop = setup().await;
    let (_, order) = buy(&shop.2, 1).await;
    for (changes, state) in [
        (json!({ "archived": true, "status": "Expired", "additionalStatus": "PaidLate" }), "odd"),
        (json!({ "status": "Settled", "additionalStatus": "Marked" }), "paid"),
        (json!({ "status": "Invalid" }), "over"),
    ] {
        assert_eq!(state_after(&shop, (0, &order), changes).await, state);
    }
}

/// BTCPay gives up on a full payment that confirms too slowly, although the money usually arrives:
/// <https://github.com/btcpayserver/btcpayserver/pull/925>.
#[tokio::test]
async fn payment_that_confirms_too_slowly_is_listed_until_operator_decides() {
    let shop = setup().await;
    let accept = json!({ "status": "Settled", "additionalStatus": "Marked" });
    let decisions = [(accept, "paid"), (json!({ "archived": true }), "over")];
    for (index, (decision, state)) in decisions.into_iter().enumerate() {
        let (_, order) = buy(&shop.2, 1).await;
        let changes = json!({ "status": "Invalid" });
        assert_eq!(state_after(&shop, (index, &order), changes).await, "odd");
        assert_eq!(shop.1.admin_get("orders").await["orders"][0]["order_id"], order["order_id"]);
        assert_eq!(state_after(&shop, (index, &order), decision).await, state);
    }
}

#[tokio::test]
async fn order_follows_invoice_through_expiry_late_payment_and_reversal() {
    let (server, node, user) = setup().await;
    let (_, order) = buy(&user, 1).await;
    let path = format!("billing/invoices/{}", order["order_id"].as_str().unwrap());
    for (update, state) in [
        (json!({ "status": "Expired" }), "over"),
        (json!({ "additionalStatus": "PaidLate" }), "odd"),
        (json!({ "status": "Settled", "additionalStatus": "Marked" }), "paid"),
        // A settled payment later turns out to be invalid.
        (json!({ "status": "Invalid" }), "over"),
    ] {
        server.update_invoice(0, &update);
        assert_eq!(server.send_webhook(&node, 0, "any", SECRET).await, 200);
        assert_eq!(user.request("GET", &path, Value::Null).await.1["state"], state);
        let expected = if state == "paid" { ("wanderer".into(), 1) } else { ("free".into(), 0) };
        assert_eq!(current_plan(&user).await, expected, "{update}");
    }
}

#[tokio::test]
async fn queue_metrics_update_while_billing_server_is_down() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recorder_guard = metrics::set_default_local_recorder(&recorder);
    let (server, node, _) = setup().await;
    let alice = TestSender::register(node.client_addr, 1).await;
    let grant = json!({ "account": alice.number, "plan": "wanderer" });
    assert_eq!(node.admin_post("grants", grant).await.0, 200);
    let (config, seed) = (RadioSimConfig::default(), Seed { identity: [5; 32], run: [6; 32] });
    let radio = start(config, &seed, vec![node.mqtt_url.clone()]).unwrap();
    let request = alice.encrypt(radio.node_numbers()[0], "hello").await;
    drop(radio);
    assert_eq!(alice.user.request("POST", "messages", request).await.0, 202);
    assert_eq!(buy(&alice.user, 1).await.0, 201);
    server.store.lock().unwrap().is_down = true;
    skip_time(Duration::from_secs(60));
    eventually("the gauge of queued messages is updated", TEST_TIMEOUT, async || {
        recorder.handle().render().contains("heliograph_mesh_queued_messages 1")
    })
    .await;
}

#[tokio::test]
async fn unexpected_status_from_billing_server_is_counted_and_explained_to_buyer() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recorder_guard = metrics::set_default_local_recorder(&recorder);
    let (server, _node, user) = setup().await;
    for forced in [404, 301, 401] {
        server.store.lock().unwrap().forced_status = Some(forced);
        let (status, problem) = buy(&user, 1).await;
        assert_eq!((status, &problem["code"]), (503, &json!("billing_unavailable")), "{forced}");
    }
    let metrics = recorder.handle().render();
    assert!(metrics.contains(r#"{dependency="billing",outcome="rejected"}"#), "{metrics}");
}

#[tokio::test]
async fn webhook_without_a_known_order_is_counted() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recorder_guard = metrics::set_default_local_recorder(&recorder);
    let (server, node, user) = setup().await;
    assert_eq!(buy(&user, 1).await.0, 201);
    assert_eq!(server.send_webhook(&node, 0, "InvoiceCreated", SECRET).await, 200);
    for order_id in ["of another shop".to_owned(), "0".repeat(32)] {
        server.update_invoice(0, &json!({ "metadata": { "orderId": order_id } }));
        assert_eq!(server.send_webhook(&node, 0, "InvoiceSettled", SECRET).await, 200);
    }
    let metrics = recorder.handle().render();
    assert!(metrics.contains("heliograph_mesh_unmatched_billing_events_total 2\n"), "{metrics}");
}

#[tokio::test]
async fn retry_after_lost_response_creates_no_second_invoice() {
    let (server, node, user) = setup().await;
    server.store.lock().unwrap().responses_to_drop = 1;
    let request = json!({ "plan": "wanderer" });
    let place_order =
        || user.request_with_key("POST", "billing/invoices", request.clone(), "my order");
    let (status, problem) = place_order().await;
    assert_eq!((status, &problem["code"]), (503, &json!("billing_unavailable")), "{problem}");
    let (status, order) = place_order().await;
    assert_eq!((status, server.invoice_count()), (201, 1), "{order}");
    assert_eq!(place_order().await.1, order);
    // While BTCPay is down, the node responds to its webhooks with an error, so that BTCPay sends
    // them again later. Users keep the plans that they already have.
    server.update_invoice(0, &json!({ "status": "Settled" }));
    server.store.lock().unwrap().is_down = true;
    assert_eq!(server.send_webhook(&node, 0, "InvoiceSettled", SECRET).await, 503);
    assert_eq!(current_plan(&user).await.0, "free");
    server.store.lock().unwrap().is_down = false;
    assert_eq!(server.send_webhook(&node, 0, "InvoiceSettled", SECRET).await, 200);
    assert_eq!(current_plan(&user).await, ("wanderer".into(), 1));
    server.store.lock().unwrap().is_down = true;
    assert_eq!(current_plan(&user).await, ("wanderer".into(), 1));
    assert_eq!(buy(&user, 1).await.0, StatusCode::SERVICE_UNAVAILABLE.as_u16());
}

#[tokio::test]
async fn concurrent_retries_create_one_invoice() {
    let (server, _node, user) = setup().await;
    let request = json!({ "plan": "wanderer" });
    let place_order =
        |_| user.request_with_key("POST", "billing/invoices", request.clone(), "my order");
    join_all((0..8).map(place_order)).await;
    assert_eq!(server.invoice_count(), 1);
}

#[tokio::test]
async fn excess_polls_return_stored_status_without_waiting_for_billing_server() {
    let cluster = fake_cluster();
    let (server, _node, user) = setup_on(&cluster).await;
    let (_, order) = buy(&user, 1).await;
    let path = format!("billing/invoices/{}", order["order_id"].as_str().unwrap());
    // The second node's billing server never responds, so a request to it takes 10 s.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hanging = FakeBtcPay { address: listener.local_addr().unwrap(), ..server };
    let (_second_node, user) = start_node(&hanging, &cluster).await;
    let polls = select_all((0..4).map(|_| Box::pin(user.request("GET", &path, Value::Null))));
    let ((_, order), ..) = tokio::time::timeout(Duration::from_secs(8), polls).await.unwrap();
    assert_eq!(order["state"], "open");
}

#[tokio::test]
async fn throwaway_accounts_share_limit_on_unpaid_orders() {
    let (server, node, first) = setup().await;
    let second = TestUser::sign_in(node.client_addr, 77).await;
    for user in [&first, &second].repeat(50) {
        assert_eq!(buy(user, 1).await.0, 201);
    }
    assert_eq!(buy(&second, 1).await.1["code"], "too_many_orders");
    server.update_invoice(0, &json!({ "status": "Settled" }));
    assert_eq!(server.send_webhook(&node, 0, "InvoiceSettled", SECRET).await, 200);
    assert_eq!(buy(&second, 1).await.0, 201);
}

/// Buys a plan for `months`, and reports the payment with a webhook.
async fn buy_and_pay(server: &FakeBtcPay, (node, user): (&MeshTestNode, &TestUser), months: u32) {
    assert_eq!(buy(user, months).await.0, 201);
    let index = server.invoice_count() - 1;
    server.update_invoice(index, &json!({ "status": "Settled" }));
    assert_eq!(server.send_webhook(node, index, "InvoiceSettled", SECRET).await, 200);
}

/// Lets the periodic task run until the user's plan has `months` left.
async fn wait_for_months(user: &TestUser, months: u64) {
    // A clock jump can time out a request of the task, and a round with 10,000 orders takes many
    // seconds on a busy machine. So allow far more rounds than the 2 that any test needs.
    for _ in 0..60 {
        skip_time(Duration::from_secs(60));
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            if current_plan(user).await.1 == months {
                return;
            }
        }
    }
    panic!("expected {months} months, found {:?}", current_plan(user).await);
}

#[tokio::test]
async fn repeated_webhook_grants_order_that_restore_has_lost() {
    let entities = new_entities();
    let (server, node, user) = setup_on(&cluster_around(&entities)).await;
    let backup = restored(&entities, 1);
    buy_and_pay(&server, (&node, &user), 3).await;
    let (node, user) = start_node(&server, &cluster_around(&backup)).await;
    // The copy of an order is valid only for that order's id.
    let mut forged = server.store.lock().unwrap().invoices[0].clone();
    forged["metadata"]["orderId"] = "0".repeat(32).into();
    server.store.lock().unwrap().invoices.push(forged);
    for (index, months) in [(1, 0), (0, 3), (0, 3)] {
        assert_eq!(server.send_webhook(&node, index, "InvoiceSettled", SECRET).await, 200);
        assert_eq!(current_plan(&user).await.1, months);
    }
}

#[tokio::test]
async fn each_restore_finds_payments_and_reversals_without_webhook() {
    let entities = new_entities();
    let (server, node, user) = setup_on(&cluster_around(&entities)).await;
    buy_and_pay(&server, (&node, &user), 1).await;
    buy_and_pay(&server, (&node, &user), 2).await;
    let backups = [1, 2].map(|day| restored(&entities, day));
    server.update_invoice(1, &json!({ "status": "Invalid", "additionalStatus": "Marked" }));
    buy_and_pay(&server, (&node, &user), 4).await;
    let (_, partial) = buy(&user, 8).await;
    server.update_invoice(3, &json!({ "status": "Expired", "additionalStatus": "PaidPartial" }));
    // Move these invoices beyond the first page, behind the invoices of another shop.
    server.store.lock().unwrap().invoices.extend(vec![json!({ "id": "other" }); 150]);
    drop(node);
    for backup in &backups {
        let (node, user) = start_node(&server, &cluster_around(backup)).await;
        wait_for_months(&user, 1 + 4).await;
        eventually("the partial payment is listed", TEST_TIMEOUT, async || {
            let orders = node.admin_get("orders").await;
            let order = &orders["orders"][0];
            order["order_id"] == partial["order_id"] && order["state"] == "odd"
        })
        .await;
    }
}

#[tokio::test]
async fn node_with_wrong_store_does_not_end_search_for_lost_payments() {
    let entities = new_entities();
    let (server, node, user) = setup_on(&cluster_around(&entities)).await;
    let backup = restored(&entities, 1);
    buy_and_pay(&server, (&node, &user), 1).await;
    drop(node);
    let (wrong_server, wrong_node, _) = setup_on(&cluster_around(&backup)).await;
    for _ in 0..60 {
        skip_time(Duration::from_secs(60));
        let was_listed = wrong_server.store.lock().unwrap().was_listed;
        // This also lets the node store the result of a scan that has just started.
        tokio::time::sleep(Duration::from_millis(500)).await;
        if was_listed {
            break;
        }
    }
    assert!(wrong_server.store.lock().unwrap().was_listed);
    drop(wrong_node);
    let (_node, user) = start_node(&server, &cluster_around(&backup)).await;
    wait_for_months(&user, 1).await;
}

#[tokio::test]
async fn payment_counts_once_if_order_and_account_lose_different_changes() {
    const ACCOUNTS: EntityKind = EntityKind(20);
    const ORDERS: EntityKind = EntityKind(25);
    let entities = new_entities();
    let (server, node, user) = setup_on(&cluster_around(&entities)).await;
    let before: Arc<InMemoryEntities> = restored(&entities, 1);
    buy_and_pay(&server, (&node, &user), 1).await;
    let copies = [ACCOUNTS, ORDERS].map(|kind| {
        let copy = restored(&entities, 2);
        copy.copy_kind_from(&before, kind);
        copy
    });
    // This payment is missing in both copies. It shows when the search has finished.
    buy_and_pay(&server, (&node, &user), 4).await;
    drop(node);
    for copy in &copies {
        let (node, user) = start_node(&server, &cluster_around(copy)).await;
        wait_for_months(&user, 1 + 4).await;
        assert_eq!(server.send_webhook(&node, 0, "InvoiceSettled", SECRET).await, 200);
        assert_eq!(current_plan(&user).await.1, 1 + 4);
    }
}

/// BTCPay retries only after the statuses 408, 429 and 5xx.
#[tokio::test]
async fn node_without_billing_settings_makes_btcpay_retry_only_for_an_order_of_the_cluster() {
    let cluster = fake_cluster();
    let (server, _node, user) = setup_on(&cluster).await;
    let order = json!({ "plan": "wanderer", "months": 1 });
    assert_eq!(user.request_with_key("POST", "billing/invoices", order, "order").await.0, 201);
    for (cluster, status) in [(cluster, 503), (fake_cluster(), 404)] {
        let node = MeshTestNode::start(&cluster);
        assert_eq!(server.send_webhook(&node, 0, "InvoiceSettled", SECRET).await, status);
    }
}
