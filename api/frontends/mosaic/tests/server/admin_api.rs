//! Tests for the wire format and the description of the admin API.

use heliograph_http_testkit::Request;
use serde_json::{Value, json};

use crate::{TestNode, user_key};

async fn call(node: &TestNode, request: &str, body: &str) -> Value {
    node.try_admin_request(request, body).await.json()
}

#[tokio::test]
async fn responses_have_the_documented_fields() {
    let (node, key) = (TestNode::start().await, user_key(1).public_key().to_string());
    let done = json!({ "outcome": "done" });
    assert_eq!(call(&node, &format!("PUT users/{key}"), "").await, done);
    assert_eq!(call(&node, &format!("PUT hidden/{key}"), r#"{"reason": "spam"}"#).await, done);

    let users = call(&node, "GET users", "").await;
    let since = users["users"][0]["since"].as_u64().unwrap();
    let user = json!({ "key": key, "since": since, "until": null });
    assert_eq!(users, json!({ "serves": "everybody", "users": [user], "next": null }));

    let log = call(&node, "GET log", "").await;
    let time = log["entries"][0]["time"].as_u64().unwrap();
    let entry =
        json!({ "number": 1, "time": time, "action": "hidden", "key": key, "reason": "spam" });
    assert_eq!(log, json!({ "entries": [entry] }));

    let entry = json!({ "key": key, "reason": "spam", "since": time, "removed": false });
    assert_eq!(call(&node, "GET hidden", "").await, json!({ "hidden": [entry] }));
}

#[tokio::test]
async fn invalid_parameters_are_named_in_the_problem() {
    let (node, key) = (TestNode::start().await, user_key(1).public_key());
    for (request, body, field) in [
        ("PUT hidden/x", "not JSON", "key"),
        (&format!("PUT hidden/{key}"), r#"{"reason": ""}"#, "reason"),
        ("PUT hidden/000000010001001c", r#"{"reason": "spam", "remove": true}"#, "remove"),
        ("GET hidden?after=x", "", "after"),
        ("GET log?before=x", "", "before"),
        ("GET users?after=x", "", "key"),
        (&format!("PUT users/{key}?until=-1"), "", "until"),
        ("POST unapproved/x/approve", "", "key"),
        ("GET usage?older_than=1d", "", "older_than"),
        ("GET usage?cursor=x", "", "cursor"),
        ("POST prune?kind=blob&dry_run=yes", "", "dry_run"),
    ] {
        let problem = call(&node, request, body).await;
        assert_eq!(problem["code"], "validation_failed", "{request}");
        assert_eq!(problem["errors"][0]["field"], field, "{request}");
    }
}

#[tokio::test]
async fn each_port_describes_only_its_own_routes() {
    let node = TestNode::start().await;
    let admin = Request::get("/openapi.json").send(node.server.admin_addr()).await.json();
    let client = node.get_page("/openapi.json").await.json();
    let paths = |document: &Value| -> Vec<String> {
        let paths = document["paths"].as_object().unwrap().keys();
        paths.filter(|path| path.contains("mosaic")).cloned().collect()
    };
    assert_eq!(paths(&client), ["/api/v1/mosaic"]);
    assert_eq!(client["paths"]["/api/v1/mosaic"]["get"]["operationId"], "get_mosaic_server");
    assert_eq!(paths(&admin).len(), 10, "{:?}", paths(&admin));
    let approve = &admin["paths"]["/admin/v1/mosaic/unapproved/{key}/approve"]["post"];
    assert_eq!(approve["parameters"][0]["name"], "key");
    assert!(approve["responses"]["404"]["description"].as_str().unwrap().contains("not_found"));
}
