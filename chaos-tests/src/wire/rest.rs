//! A REST client that uses a single keep-alive connection.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, Response, StatusCode, body::Incoming, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::time::timeout;

use super::{TlsMode, WireError};
use crate::clock::unix_seconds;

const TIMESTAMP_HEADER: &str = "x-mosa-timestamp";
/// The maximum number of retries after a node rejects a request because its timestamp differs too
/// much from the node's clock. Each retry uses the time that the node reported. One retry may not
/// be enough, because the node's clock can jump again.
const MAX_CLOCK_SKEW_RETRIES: usize = 2;

/// An HTTP response whose body has not been parsed.
#[derive(Clone, Debug)]
pub struct RawResponse {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The response body.
    pub bytes: Bytes,
    is_json: bool,
    date: Option<u64>,
}

impl RawResponse {
    /// Returns the response if its status is in the range 200 to 299.
    ///
    /// # Errors
    /// Returns [`WireError::UnexpectedResponse`] for any other status.
    pub fn success(self) -> Result<Self, WireError> {
        if self.status.is_success() { Ok(self) } else { Err(self.parse()?.into_error()) }
    }

    /// Like [`Self::success`], but accepts only the given status.
    pub(crate) fn with_status(self, status: StatusCode) -> Result<Self, WireError> {
        if self.status == status { Ok(self) } else { Err(self.parse()?.into_error()) }
    }

    /// Parses the body according to its content type.
    ///
    /// # Errors
    /// Returns [`WireError::InvalidJson`] if the content type is JSON but the body is not valid
    /// JSON.
    pub fn parse(self) -> Result<JsonResponse, WireError> {
        let body = if self.bytes.is_empty() {
            Value::Null
        } else if self.is_json {
            serde_json::from_slice(&self.bytes).map_err(WireError::InvalidJson)?
        } else {
            Value::String(String::from_utf8_lossy(&self.bytes).into_owned())
        };
        Ok(JsonResponse { status: self.status, body, date: self.date })
    }
}

/// An HTTP response with a parsed body.
#[derive(Clone, Debug)]
pub struct JsonResponse {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The JSON body. It is `null` if the body is empty, and a string if the content type is not
    /// JSON.
    pub body: Value,
    /// The server's `Date` header, in seconds since the Unix epoch.
    pub date: Option<u64>,
}

impl JsonResponse {
    /// Returns the error code of a problem response, or an empty string if there is none.
    pub fn code(&self) -> &str {
        self.body["code"].as_str().unwrap_or_default()
    }

    /// Converts the response into a [`WireError::UnexpectedResponse`].
    pub fn into_error(self) -> WireError {
        WireError::UnexpectedResponse { status: self.status.as_u16(), body: self.body }
    }
}

/// A REST client for one node. It connects on demand and reconnects after an error. It retries only
/// requests that were rejected for clock skew.
#[derive(Debug)]
pub struct RestClient {
    node: SocketAddr,
    tls: TlsMode,
    source: Option<IpAddr>,
    api_key: Option<String>,
    connection: Option<http1::SendRequest<Full<Bytes>>>,
    /// The difference in seconds between the node's clock and the local clock. It is updated
    /// whenever the node rejects a request's timestamp.
    clock_offset: i64,
}

impl RestClient {
    /// Creates a client for `node` without TLS. It connects on the first request.
    pub fn new(node: SocketAddr, api_key: Option<&str>) -> Self {
        Self {
            node,
            tls: TlsMode::Plain,
            source: None,
            api_key: api_key.map(str::to_owned),
            connection: None,
            clock_offset: 0,
        }
    }

    /// Sets the client's TLS settings.
    pub fn with_tls(self, tls: TlsMode) -> Self {
        Self { tls, ..self }
    }

    /// Sets the source address of the client's connections.
    pub(super) fn with_source(self, source: Option<IpAddr>) -> Self {
        Self { source, ..self }
    }

    /// Changes the API key for later requests, and keeps the connection.
    pub fn set_api_key(&mut self, api_key: &str) {
        self.api_key = Some(api_key.to_owned());
    }

    /// Sends a GET request and parses the response. An HTTP error status is returned as a normal
    /// [`JsonResponse`].
    ///
    /// # Errors
    /// Returns an error if the connection fails, the request times out or the response is invalid
    /// JSON.
    pub async fn get(
        &mut self,
        path: &str,
        request_timeout: Duration,
    ) -> Result<JsonResponse, WireError> {
        self.get_raw(path, request_timeout).await?.parse()
    }

    /// Sends a GET request and returns the unparsed response.
    ///
    /// # Errors
    /// Returns an error if the connection fails or the request times out.
    pub async fn get_raw(
        &mut self,
        path: &str,
        request_timeout: Duration,
    ) -> Result<RawResponse, WireError> {
        self.request(Method::GET, path, None, request_timeout).await
    }

    /// Sends a GET request on a new connection and returns the response with a streaming body.
    ///
    /// # Errors
    /// Returns an error if the connection fails or the headers do not arrive within
    /// `request_timeout`.
    pub async fn get_streaming(
        &self,
        path: &str,
        request_timeout: Duration,
    ) -> Result<Response<Incoming>, WireError> {
        let exchange = async {
            let mut connection = connect(self.node, self.source, &self.tls).await?;
            let request = self.build_request(Method::GET, path, None);
            connection.send_request(request).await.map_err(WireError::Http)
        };
        timeout(request_timeout, exchange).await.map_err(|_| WireError::Timeout)?
    }

    /// Sends a POST request with a serialized JSON body and returns the unparsed response.
    ///
    /// # Errors
    /// Returns an error if the connection fails or the request times out.
    pub async fn post_raw(
        &mut self,
        path: &str,
        body: String,
        request_timeout: Duration,
    ) -> Result<RawResponse, WireError> {
        self.request(Method::POST, path, Some(body), request_timeout).await
    }

    /// Sends a POST request and parses the response. An HTTP error status is returned as a normal
    /// [`JsonResponse`].
    ///
    /// # Errors
    /// Returns an error if the connection fails, the request times out or the response is invalid
    /// JSON.
    pub async fn post(
        &mut self,
        path: &str,
        body: &Value,
        request_timeout: Duration,
    ) -> Result<JsonResponse, WireError> {
        self.post_raw(path, body.to_string(), request_timeout).await?.parse()
    }

    /// Sends a request. If the node rejects the request's timestamp, sends the request again with
    /// the time that the node reported. This lets traffic continue while the node's clock is wrong.
    pub(crate) async fn request(
        &mut self,
        method: Method,
        path: &str,
        body: Option<String>,
        request_timeout: Duration,
    ) -> Result<RawResponse, WireError> {
        let mut request = self.build_request(method, path, body);
        for _ in 0..MAX_CLOCK_SKEW_RETRIES {
            let response = self.send_once(request.clone(), request_timeout).await?;
            let is_skewed = response.status == StatusCode::UNAUTHORIZED
                && String::from_utf8_lossy(&response.bytes).contains("timestamp_skewed");
            let Some(date) = response.date.filter(|_| is_skewed) else { return Ok(response) };
            self.clock_offset = date.cast_signed() - unix_seconds().cast_signed();
            request.headers_mut().insert(TIMESTAMP_HEADER, date.into());
        }
        self.send_once(request, request_timeout).await
    }

    async fn send_once(
        &mut self,
        request: Request<Full<Bytes>>,
        request_timeout: Duration,
    ) -> Result<RawResponse, WireError> {
        // Move the connection out of `self` during the request. If the request fails or is
        // canceled, the connection is dropped and is not reused in an unknown state.
        let mut connection = self.connection.take();
        let exchange = async {
            if connection.as_ref().is_none_or(http1::SendRequest::is_closed) {
                connection = Some(connect(self.node, self.source, &self.tls).await?);
            }
            let connection = connection.as_mut().expect("the connection was just opened");
            // This wait fails if the server closed the connection while it was idle. In that case,
            // the request has not been sent yet, so report `NotConnected`.
            connection
                .ready()
                .await
                .map_err(|error| WireError::NotConnected(std::io::Error::other(error)))?;
            let response = connection.send_request(request).await.map_err(WireError::Http)?;
            let status = response.status();
            let date = response.headers().get(header::DATE).and_then(parse_date_header);
            let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(is_json);
            let bytes = response.into_body().collect().await.map_err(WireError::Http)?.to_bytes();
            Ok::<_, WireError>(RawResponse { status, bytes, is_json, date })
        };
        let response =
            timeout(request_timeout, exchange).await.map_err(|_| WireError::Timeout)??;
        self.connection = connection;
        Ok(response)
    }

    fn build_request(
        &self,
        method: Method,
        path: &str,
        body: Option<String>,
    ) -> Request<Full<Bytes>> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, self.node.to_string())
            .header(header::ACCEPT, "application/json")
            .header(TIMESTAMP_HEADER, unix_seconds().saturating_add_signed(self.clock_offset));
        if let Some(api_key) = &self.api_key {
            request = request.header(header::AUTHORIZATION, format!("Bearer {api_key}"));
        }
        let bytes = match body {
            Some(body) => {
                request = request.header(header::CONTENT_TYPE, "application/json");
                Bytes::from(body)
            }
            None => Bytes::new(),
        };
        request
            .body(Full::new(bytes))
            .expect("the workload's paths and API keys are valid in a request")
    }
}

fn parse_date_header(date: &header::HeaderValue) -> Option<u64> {
    let date = httpdate::parse_http_date(date.to_str().ok()?).ok()?;
    Some(date.duration_since(std::time::UNIX_EPOCH).ok()?.as_secs())
}

/// Returns `true` for `application/json` and any `+json` content type.
fn is_json(value: &header::HeaderValue) -> bool {
    let essence = value.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default();
    essence.trim_ascii_end().ends_with(b"json")
}

async fn connect(
    node: SocketAddr,
    source: Option<IpAddr>,
    tls: &TlsMode,
) -> Result<http1::SendRequest<Full<Bytes>>, WireError> {
    let stream = tls.connect(node, source).await.map_err(WireError::NotConnected)?;
    let (sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(WireError::Http)?;
    // Spawn the task that drives the HTTP connection. It ends when `sender` is dropped or the
    // server disconnects. Connection errors are returned by the requests.
    tokio::spawn(connection);
    Ok(sender)
}
