//! An HTTP/1.1 client that sends each request on a new connection.

use std::{error::Error, fmt, net::SocketAddr, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::ApiKey;
use http::HeaderMap;
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};

use crate::TEST_TIMEOUT;

/// The reason why a request got no complete response.
type SendError = Box<dyn Error + Send + Sync>;

/// An HTTP request.
#[derive(Clone, Debug)]
pub struct Request {
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Bytes,
    timeout: Duration,
}

impl Request {
    /// Creates a request for the host `localhost`.
    pub fn new(method: &str, path: &str) -> Self {
        let (method, path) = (method.to_owned(), path.to_owned());
        Self { method, path, headers: Vec::new(), body: Bytes::new(), timeout: TEST_TIMEOUT }
            .header("host", "localhost")
    }

    /// Creates a GET request.
    pub fn get(path: &str) -> Self {
        Self::new("GET", path)
    }

    /// Sets or replaces a header. An empty value removes the header.
    pub fn header(mut self, name: &str, value: impl fmt::Display) -> Self {
        self.headers.retain(|(existing, _)| existing != name);
        let value = value.to_string();
        if !value.is_empty() {
            self.headers.push((name.to_owned(), value));
        }
        self
    }

    /// Authenticates the request with a bearer token, unless `token` is empty.
    pub fn token(self, token: &str) -> Self {
        if token.is_empty() {
            self
        } else {
            self.header("authorization", format!("Bearer {token}"))
        }
    }

    /// Authenticates the request with a device's API key as the bearer token.
    pub fn bearer(self, key: &ApiKey) -> Self {
        self.token(key.expose())
    }

    /// Sets the body and its length.
    pub fn body(self, body: impl Into<Vec<u8>>) -> Self {
        let body = Bytes::from(body.into());
        let length = body.len();
        Self { body, ..self }.header("content-length", length)
    }

    /// Sets a JSON body, which is a [`Value`] or JSON text.
    pub fn json(self, body: impl fmt::Display) -> Self {
        self.header("content-type", "application/json").body(body.to_string())
    }

    /// Sets the maximum time to wait for the response. The default is [`TEST_TIMEOUT`].
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends the request and returns the complete response. Panics if there is none.
    pub async fn send(self, address: SocketAddr) -> Response {
        let line = format!("{} {}", self.method, self.path);
        self.send_over(TcpStream::connect(address).await.unwrap()).await.expect(&line)
    }

    /// Sends the request on an open connection, for example one with TLS.
    ///
    /// # Errors
    /// Fails if the connection closes or the timeout expires before the response is complete.
    pub async fn send_over(
        self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Response, SendError> {
        timeout(self.timeout, async {
            let (head, body) = self.start(stream).await?.into_parts();
            let body = body.collect().await?.to_bytes().into();
            Ok(Response { status: head.status.as_u16(), headers: head.headers, body })
        })
        .await?
    }

    /// Sends the request, and returns as soon as the response's head arrives. The caller reads the
    /// body, which may be an endless stream.
    pub async fn open(self, address: SocketAddr) -> http::Response<Incoming> {
        let line = format!("{} {}", self.method, self.path);
        let stream = TcpStream::connect(address).await.unwrap();
        timeout(self.timeout, self.start(stream)).await.expect(&line).expect(&line)
    }

    async fn start(
        self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> hyper::Result<http::Response<Incoming>> {
        let mut request = http::Request::builder().method(&*self.method).uri(self.path);
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        let request = request.body(Full::new(self.body)).expect("the request should be valid");
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        sender.send_request(request).await
    }
}

/// An HTTP response with its complete body.
pub struct Response {
    /// The status code.
    pub status: u16,
    pub(crate) headers: HeaderMap,
    /// The body, without any chunked transfer encoding.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the first value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    /// Returns the body as text, in which invalid UTF-8 is replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Parses the body as JSON. Panics if the body is not JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        let Ok(json) = serde_json::from_slice(&self.body) else {
            panic!("the body is not JSON: {self:?}");
        };
        json
    }

    /// Asserts that the response has this status, and returns the response.
    #[track_caller]
    pub fn expect_status(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    /// Asserts that the body is a complete problem document, and returns its error code.
    #[track_caller]
    pub fn problem_code(&self) -> String {
        let content_type = self.header("content-type");
        assert_eq!(content_type, Some("application/problem+json; charset=utf-8"), "{self:?}");
        let json = self.json();
        assert_eq!(json["status"], self.status);
        for field in ["type", "title", "detail", "code"] {
            assert!(!json[field].as_str().unwrap().is_empty(), "{field}");
        }
        json["code"].as_str().unwrap().to_owned()
    }

    /// Returns the names of the invalid fields that the problem document lists.
    pub fn error_fields(&self) -> Vec<String> {
        let errors = self.json()["errors"].as_array().cloned().unwrap_or_default();
        errors.iter().map(|error| error["field"].as_str().unwrap().to_owned()).collect()
    }
}

impl fmt::Debug for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?} {}", self.status, self.headers, self.text())
    }
}
