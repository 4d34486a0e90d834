//! Tests of the orders that belong to an account: their list, their cancellation, and what the
//! customer sees while the billing server is slow, fails or hangs.

use heliograph_cluster_api::Feature;

use super::*;

/// A delay that exceeds every timeout.
const FOREVER: Duration = Duration::from_secs(24 * 60 * 60);
/// The relay's timeout for a request to the billing server.
const BILLING_TIMEOUT: Duration = Duration::from_secs(10);

fn path(order: &Value) -> String {
    format!("billing/invoices/{}", order["order_id"].as_str().unwrap())
}

/// Returns the plan, the state and the cancellation of each of the account's orders.
async fn list(user: &TestUser) -> Value {
    let (status, page) = user.request("GET", "billing/invoices", Value::Null).await;
    assert_eq!(status, 200, "{page}");
    let summarize = |order: &Value| json!([order["plan"], order["state"], order["is_canceled"]]);
    page["orders"].as_array().unwrap().iter().map(summarize).collect()
}

/// Runs `request` while the billing server hangs, and lets the relay's request time out.
async fn while_hanging<T>(server: &FakeBtcPay, request: impl Future<Output = T>) -> T {
    let before = server.store.lock().unwrap().requests;
    server.store.lock().unwrap().delay = FOREVER;
    let time_out = async {
        let has_request = async || server.store.lock().unwrap().requests > before;
        eventually("the billing server has the request", TEST_TIMEOUT, has_request).await;
        skip_time(BILLING_TIMEOUT);
    };
    let (response, ()) = tokio::join!(request, time_out);
    server.store.lock().unwrap().delay = Duration::ZERO;
    response
}

#[tokio::test]
async fn concurrent_orders_at_slow_billing_server_are_listed_with_their_own_invoices() {
    let (server, node, user) = setup().await;
    server.store.lock().unwrap().delay = Duration::from_millis(300);
    let order = |plan| user.request("POST", "billing/invoices", json!({ "plan": plan }));
    let created = join_all(["wanderer", "guardian"].map(order)).await;

    let other_browser = TestUser::sign_in(node.client_addr, 1).await;
    let (_, page) = other_browser.request("GET", "billing/invoices", Value::Null).await;
    let listed = page["orders"].as_array().expect("the response lists the orders");
    assert_eq!(listed.len(), 2, "{page}");
    assert_ne!(listed[0]["checkout"], listed[1]["checkout"]);
    for (plan, (_, created)) in ["wanderer", "guardian"].into_iter().zip(created) {
        let order = listed.iter().find(|order| order["plan"] == plan).unwrap();
        assert_eq!(order["checkout"], created["checkout"]);
    }
    assert_eq!(list(&TestUser::sign_in(node.client_addr, 2).await).await, json!([]));
}

#[tokio::test]
async fn order_at_hanging_billing_server_fails_and_is_listed_once_after_retries() {
    let (server, _node, user) = setup().await;
    let request = json!({ "plan": "wanderer" });
    let place = || user.request_with_key("POST", "billing/invoices", request.clone(), "my order");
    let (status, problem) = while_hanging(&server, place()).await;
    assert_eq!((status, &problem["code"]), (503, &json!("billing_unavailable")));
    assert_eq!(list(&user).await, json!([]), "an order without an invoice cannot be paid");
    for _ in 0..2 {
        assert_eq!(place().await.0, 201);
    }
    assert_eq!(list(&user).await, json!([["wanderer", "open", false]]));
    assert_eq!(server.invoice_count(), 1);
}

#[tokio::test]
async fn open_order_reports_that_billing_server_fails_or_hangs() {
    let (server, _node, user) = setup().await;
    let path = path(&buy(&user, 1).await.1);
    let check = async || {
        let (_, order) = user.request("GET", &path, Value::Null).await;
        json!([order["state"], order["check_failed"]])
    };
    assert_eq!(check().await, json!(["open", false]));
    server.update_invoice(0, &json!({ "status": "Settled" }));
    server.store.lock().unwrap().forced_status = Some(500);
    assert_eq!(check().await, json!(["open", true]));
    assert_eq!(while_hanging(&server, check()).await, json!(["open", true]));
    server.store.lock().unwrap().forced_status = None;
    assert_eq!(check().await, json!(["paid", false]));
}

#[tokio::test]
async fn canceled_order_needs_no_billing_server_and_its_payment_still_counts() {
    let (server, node, user) = setup().await;
    let path = path(&buy(&user, 1).await.1);
    let stranger = TestUser::sign_in(node.client_addr, 2).await;
    server.store.lock().unwrap().delay = FOREVER;
    for _ in 0..2 {
        let (status, order) = user.request("DELETE", &path, Value::Null).await;
        assert_eq!((status, &order["state"]), (200, &json!("over")), "{order}");
    }
    assert_eq!(stranger.request("DELETE", &path, Value::Null).await.0, 404);
    assert_eq!(list(&user).await, json!([["wanderer", "over", true]]));

    server.store.lock().unwrap().delay = Duration::ZERO;
    server.update_invoice(0, &json!({ "status": "Expired", "additionalStatus": "PaidPartial" }));
    assert_eq!(server.send_webhook(&node, 0, "InvoiceExpired", SECRET).await, 200);
    assert_eq!(list(&user).await, json!([["wanderer", "odd", true]]));
    // The polling finds this payment, for which no webhook arrives.
    server.update_invoice(0, &json!({ "status": "Settled", "additionalStatus": "Marked" }));
    wait_for_months(&user, 1).await;
    assert_eq!(user.request("DELETE", &path, Value::Null).await.1["state"], "paid");
    assert_eq!(current_plan(&user).await, ("wanderer".into(), 1));
}

#[tokio::test]
async fn receipts_of_format_2_join_the_list_which_is_deleted_with_the_account() {
    let entities = new_entities();
    entities.disable_features(Feature::Format3.bit());
    let (server, node, user) = setup_on(&cluster_around(&entities)).await;
    buy_and_pay(&server, (&node, &user), 1).await;
    let open = path(&buy(&user, 2).await.1);
    let (paid_entry, open_entry) =
        (json!(["wanderer", "paid", false]), json!(["wanderer", "open", false]));
    assert_eq!(list(&user).await, json!([paid_entry]));
    assert_eq!(user.request("DELETE", &open, Value::Null).await.1["code"], "conflict");

    entities.disable_features(0);
    assert_eq!(user.request("GET", &open, Value::Null).await.0, 200);
    assert_eq!(list(&user).await, json!([open_entry, paid_entry]));
    assert_eq!(user.request("DELETE", "account", Value::Null).await.0, 200);
    assert_eq!(list(&TestUser::sign_in(node.client_addr, 1).await).await, json!([]));
}

#[tokio::test]
async fn removed_radio_can_return_to_a_paid_plan_but_another_radio_cannot_replace_it() {
    let (server, node, user) = setup().await;
    let order = user.request("POST", "billing/invoices", json!({ "plan": "guardian" })).await;
    assert_eq!(order.0, 201);
    server.update_invoice(0, &json!({ "status": "Settled" }));
    assert_eq!(server.send_webhook(&node, 0, "InvoiceSettled", SECRET).await, 200);
    let add = async |id| user.request("POST", "account/nodes", json!({ "node_id": id })).await.0;
    for _ in 0..3 {
        assert_eq!(add("!0000002a").await, 200);
        assert_eq!(user.request("DELETE", "account/nodes/!0000002a", Value::Null).await.0, 200);
        assert_eq!(add("!0000002b").await, 409);
    }
}
