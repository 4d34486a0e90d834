//! A minimal HTTP client that lets tests control every byte of a request.

use std::net::SocketAddr;

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::with_timeout;

/// An HTTP response with its complete body.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut found = self.headers.iter().filter(|(key, _)| key == name);
        found.next().map(|(_, value)| value.as_str())
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| {
            panic!("response body is not JSON: {}", String::from_utf8_lossy(&self.body))
        })
    }

    /// Asserts that the body is a complete problem document and returns its error code.
    pub fn problem_code(&self) -> String {
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json; charset=utf-8"),
            "{self:?}"
        );
        let json = self.json();
        assert_eq!(json["status"], self.status);
        for field in ["type", "title", "detail", "code"] {
            assert!(!json[field].as_str().unwrap().is_empty(), "{field}");
        }
        json["code"].as_str().unwrap().to_owned()
    }

    /// Returns the names of the invalid fields listed in the problem document.
    pub fn error_fields(&self) -> Vec<String> {
        let json = self.json();
        let errors = json["errors"].as_array().cloned().unwrap_or_default();
        errors.iter().map(|error| error["field"].as_str().unwrap().to_owned()).collect()
    }
}

/// An HTTP request builder.
pub struct Request {
    method: String,
    path: String,
    headers: Vec<(String, String)>,
    body: Option<Vec<u8>>,
}

pub fn get(path: &str) -> Request {
    request("GET", path)
}

pub fn post(path: &str, body: &Value) -> Request {
    request("POST", path).header("content-type", "application/json").body(body.to_string())
}

/// Creates a request with a current `x-mosa-timestamp` header.
pub fn request(method: &str, path: &str) -> Request {
    Request { method: method.into(), path: path.into(), headers: vec![], body: None }
        .header("x-mosa-timestamp", &super::unix_seconds().to_string())
}

impl Request {
    /// Sets a header; an empty value removes it.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.retain(|(key, _)| key != name);
        if !value.is_empty() {
            self.headers.push((name.into(), value.into()));
        }
        self
    }

    pub fn bearer(self, key: &heliograph_cluster_api::ApiKey) -> Self {
        self.header("authorization", &format!("Bearer {}", key.expose()))
    }

    pub fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = Some(body.into());
        self
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut text = format!("{} {} HTTP/1.1\r\nhost: gateway.test\r\n", self.method, self.path);
        for (name, value) in &self.headers {
            text.push_str(&format!("{name}: {value}\r\n"));
        }
        if let Some(body) = &self.body {
            text.push_str(&format!("content-length: {}\r\n", body.len()));
        }
        text.push_str("\r\n");
        let mut bytes = text.into_bytes();
        bytes.extend_from_slice(self.body.as_deref().unwrap_or_default());
        bytes
    }

    /// Sends the request and returns all text received until the connection closes, ignoring
    /// `Content-Length`.
    pub async fn send_raw(self, address: SocketAddr) -> String {
        let (mut stream, mut text) = (TcpStream::connect(address).await.unwrap(), String::new());
        stream.write_all(&self.header("connection", "close").to_bytes()).await.unwrap();
        with_timeout(stream.read_to_string(&mut text)).await.unwrap();
        text
    }

    pub async fn send(self, address: SocketAddr) -> Response {
        with_timeout(async {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(&self.to_bytes()).await.unwrap();
            read_response(&mut stream).await.expect("the server should send a response")
        })
        .await
    }
}

/// Reads one response. Returns `None` if the connection closes first.
pub async fn read_response(stream: &mut TcpStream) -> Option<Response> {
    let mut buffer = Vec::new();
    loop {
        if let Some(response) = parse_response(&mut buffer) {
            return Some(response);
        }
        let mut chunk = [0; 16 * 1024];
        match stream.read(&mut chunk).await {
            Ok(0) | Err(_) => return None,
            Ok(bytes) => buffer.extend_from_slice(&chunk[..bytes]),
        }
    }
}

fn parse_response(buffer: &mut Vec<u8>) -> Option<Response> {
    let end = buffer.windows(4).position(|window| window == b"\r\n\r\n")?;
    let head = String::from_utf8(buffer[..end].to_vec()).unwrap();
    let mut lines = head.split("\r\n");
    let status = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    let headers: Vec<_> = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect();
    let length = headers.iter().find(|(name, _)| name == "content-length");
    let length: usize = length.map_or(0, |(_, value)| value.parse().unwrap());
    let body = buffer.get(end + 4..end + 4 + length)?.to_vec();
    buffer.drain(..end + 4 + length);
    Some(Response { status, headers, body })
}
