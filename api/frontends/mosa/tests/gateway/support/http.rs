//! HTTP requests with the headers that a MOSA client sends.

use serde_json::Value;

pub use heliograph_http_testkit::{
    Request, Response,
    raw::{self, read_response},
};

pub fn get(path: &str) -> Request {
    request("GET", path)
}

pub fn post(path: &str, body: &Value) -> Request {
    request("POST", path).json(body)
}

/// Creates a request with a current `x-mosa-timestamp` header.
pub fn request(method: &str, path: &str) -> Request {
    Request::new(method, path)
        .header("host", "gateway.test")
        .header("x-mosa-timestamp", super::unix_seconds())
}

/// Creates a valid WebSocket handshake.
pub fn websocket_upgrade() -> Request {
    get("/ws")
        .header("connection", "Upgrade")
        .header("upgrade", "websocket")
        .header("sec-websocket-version", "13")
        .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")
}
