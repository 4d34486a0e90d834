//! Tests for routing, extractors, panics and the generated OpenAPI document.

use bytes::Bytes;
use futures_util::stream;
use heliograph_http_testkit::{Request, with_timeout};
use heliograph_server::{
    BodyError, Frontend, FrontendContext, HttpResponse, Json, Path, Port, Query, ServerBuilder,
    stream_response,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use crate::TestNode;

/// A frontend with routes that exercise the server's extractors and failure handling.
pub(crate) struct RoutingFrontend;

impl Frontend for RoutingFrontend {
    fn name(&self) -> &'static str {
        "routing"
    }

    fn register(self: Box<Self>, _: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        builder
            .routes(Port::Client)
            .page("/panic", "panic", &(), fail)
            .page("/stream/{kind}", "stream", &(), stream_chunks)
            .alias("/via/{proxy}")
            .add("sum", &(), routes!(sum));
    }
}

#[derive(Default, Deserialize, Serialize, IntoParams, ToSchema)]
struct Number {
    value: u32,
}

#[utoipa::path(post, path = "/sum/{value}", responses((status = 200, body = Number)))]
async fn sum(
    Path(path): Path<Number>,
    Query(query): Query<Number>,
    body: Option<Json<Number>>,
) -> Json<Number> {
    Json(Number { value: path.value + query.value + body.unwrap_or_default().0.value })
}

async fn fail() -> HttpResponse {
    panic!("this handler fails on purpose")
}

/// Promises 6 bytes, and sends them only if `kind` is `complete`.
async fn stream_chunks(Path(kind): Path<String>) -> HttpResponse {
    let chunk = Ok(Bytes::from_static(b"abc"));
    let chunks = match kind.as_str() {
        "complete" => vec![chunk.clone(), chunk],
        "short" => vec![chunk],
        _ => vec![chunk, Err(BodyError)],
    };
    stream_response(6, 3, stream::iter(chunks))
}

#[tokio::test]
async fn extractors_parse_leniently_and_reject_with_problems() {
    let node = TestNode::start();
    let post =
        async |target: &str, body: &str| node.send(Request::new("POST", target).body(body)).await;
    for target in ["/sum/1?value=2", "//sum//1?value=2", "/via/x/sum/1?value=2"] {
        assert_eq!(
            post(target, r#"{"value": 4.0}"#).await.expect_status(200).text(),
            r#"{"value":7}"#
        );
    }
    // A trailing slash can stand for an empty id, so it must not select the parent resource.
    for target in ["/sum/1/?value=2", "//sum/1/?value=2", "/sum/1//?value=2"] {
        post(target, "").await.expect_status(404);
    }
    assert_eq!(post("/sum/1?value=2", "").await.expect_status(200).text(), r#"{"value":3}"#);
    for (target, body, status, code) in [
        ("/sum/x?value=2", "", 404, "not_found"),
        ("/sum/1?value=x", "", 400, "validation_failed"),
        ("/sum/1?value=2", "{", 400, "bad_json"),
        ("/panic", "", 405, "method_not_allowed"),
    ] {
        let response = post(target, body).await;
        assert_eq!((response.status, response.problem_code().as_str()), (status, code), "{target}");
    }
}

/// `serde_json` parses the string under its private key as JSON, with a new nesting limit. If such
/// strings could be nested, an anonymous request could overflow the stack.
#[tokio::test]
async fn json_nested_in_raw_value_strings_is_rejected() {
    let node = TestNode::start();
    let wrap = |json: &str| serde_json::json!({"$serde_json::private::RawValue": json}).to_string();
    let body = format!(r#"{{"value": {}}}"#, wrap(&wrap("4")));
    let response = node.send(Request::new("POST", "/sum/1?value=2").body(body)).await;
    assert_eq!(response.expect_status(400).problem_code(), "bad_json");
}

#[tokio::test]
async fn panic_in_handler_returns_500_and_other_requests_succeed() {
    let node = TestNode::start();
    let response = node.send(Request::get("/panic")).await;
    assert_eq!(response.expect_status(500).problem_code(), "internal");
    node.get("/echo/me").await;
}

#[tokio::test]
async fn incomplete_stream_closes_the_connection() {
    let node = TestNode::start();
    assert_eq!(node.get("/stream/complete").await, "abcabc");
    for kind in ["short", "failing"] {
        let mut stream = node.connect("http/1.1").await;
        let request = Request::get(&format!("/stream/{kind}")).to_bytes();
        stream.write_all(&request.repeat(2)).await.unwrap();
        let mut response = Vec::new();
        let _ = with_timeout(stream.read_to_end(&mut response)).await;
        let response = String::from_utf8(response).unwrap();
        assert!(response.matches("abc").count() < 2, "{response}");
    }
}

#[tokio::test]
async fn openapi_document_groups_problem_codes_by_status() {
    let node = TestNode::start();
    let document: Value = serde_json::from_str(&node.get("/openapi.json").await).unwrap();
    assert_eq!(document["openapi"], "3.1.0");
    let paths: Vec<_> = document["paths"].as_object().unwrap().keys().collect();
    assert_eq!(paths, ["/echo/{who}", "/sum/{value}", "/upload/{status}"]);
    let operation = &document["paths"]["/echo/{who}"]["post"];
    let statuses: Vec<_> = operation["responses"].as_object().unwrap().keys().collect();
    assert_eq!(statuses, ["200", "400", "403", "408", "411", "413", "431", "500", "503"]);
    let description = operation["responses"]["503"]["description"].as_str().unwrap();
    for code in ["`not_ready`", "`unavailable`", "`overloaded`"] {
        assert!(description.contains(code), "{description}");
    }
    let parameters = operation["parameters"].as_array().unwrap();
    let mut names: Vec<_> = parameters.iter().map(|item| item["name"].as_str().unwrap()).collect();
    names.sort_unstable();
    assert_eq!(names, ["Idempotency-Key", "who"]);
    let problem = &document["components"]["schemas"]["Problem"];
    assert_eq!(problem["properties"]["errors"]["items"]["required"][0], "field");
}
