//! A relay that repeats the responses which were recorded together with a store.

use std::{convert::Infallible, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    runtime::{Builder, Runtime},
    task::JoinSet,
};

/// A request that the relay has received.
#[derive(Clone, Debug)]
pub(super) struct Received {
    /// The method and the path with its query, as in `responses.json`.
    pub(super) line: String,
    pub(super) token: String,
    pub(super) body: Value,
}

struct State {
    responses: Value,
    mailbox: Vec<Value>,
    received: Vec<Received>,
}

/// A server on a loopback port, which stops when the value is dropped.
pub(super) struct RecordedRelay {
    pub(super) url: String,
    pub(super) runtime: Runtime,
    state: Arc<Mutex<State>>,
}

impl RecordedRelay {
    /// Starts a relay with the content of a `responses.json` and an empty mailbox.
    pub(super) fn start(responses: Value) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State { responses, mailbox: vec![], received: vec![] }));
        runtime.spawn(serve(listener, Arc::clone(&state)));
        Self { url, runtime, state }
    }

    /// Sets the entries that the next request for the mailbox returns.
    pub(super) fn deliver(&self, entries: Vec<Value>) {
        self.state.lock().mailbox = entries;
    }

    /// Returns the requests whose method and path contain `part`.
    pub(super) fn received(&self, part: &str) -> Vec<Received> {
        let state = self.state.lock();
        state.received.iter().filter(|request| request.line.contains(part)).cloned().collect()
    }
}

async fn serve(listener: TcpListener, state: Arc<Mutex<State>>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let state = Arc::clone(&state);
        let service = service_fn(move |request| respond(Arc::clone(&state), request));
        connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn respond(
    state: Arc<Mutex<State>>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let line = format!("{} {}", head.method, head.uri);
    let authorization = head.headers.get(header::AUTHORIZATION);
    let token = authorization.map_or("", |value| value.to_str().unwrap()).replace("Bearer ", "");
    let body = body.collect().await.unwrap().to_bytes();
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();

    let mut state = state.lock();
    let response = match head.uri.path().trim_start_matches("/api/v1/") {
        "messages/receive/alice" => {
            json!({"status": 200, "json": std::mem::take(&mut state.mailbox)})
        }
        "messages/acknowledge" => {
            json!({"status": 200, "json": {"success": true, "acknowledged": 1}})
        }
        "messages/send" => {
            json!({"status": 202, "json": {"message_id": body["message_id"], "timestamp": 1}})
        }
        _ => state.responses.get(&line).cloned().unwrap_or_else(|| {
            let detail = format!("No response was recorded for {line}.");
            json!({"status": 400, "json": {"code": "not_recorded", "detail": detail}})
        }),
    };
    state.received.push(Received { line, token, body });
    let content = match response["base64"].as_str() {
        Some(base64) => STANDARD.decode(base64).unwrap(),
        None => response["json"].to_string().into_bytes(),
    };
    let status = u16::try_from(response["status"].as_u64().unwrap()).unwrap();
    Ok(Response::builder().status(status).body(content.into()).unwrap())
}
