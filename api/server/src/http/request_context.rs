//! The per-request context that route handlers receive.

use std::{net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::{
    ApiKey,
    entities::{Entities, IdempotencyKey},
};
use http::{HeaderMap, header, request::Parts};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;

use crate::{
    ClientAddr, FieldError, MemoryBudget, MemoryReservation, Origin, Problem, Subnet, Throttle,
    codes,
    connection::{admission::ListenerState, forwarded, readiness_probers::ProberId},
    http::{bearer, json_numbers::normalize_integers, request_body},
};

/// Name of the idempotency key header (draft-ietf-httpapi-idempotency-key-header).
const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Maximum length of an idempotency key. A UUID takes 36 bytes.
const MAX_IDEMPOTENCY_KEY_BYTES: usize = 255;

/// Information about the connection's peer, stored in the request's extensions.
#[derive(Clone, Debug)]
pub(crate) struct PeerInfo {
    /// IP address of the direct peer, which is the client or the nearest proxy.
    pub(crate) address: IpAddr,
    /// The connection's memory budget.
    pub(crate) budget: MemoryBudget,
}

/// Names and percent-decoded values of path parameters. A value is `None` if it is not UTF-8.
pub(crate) type PathParams = Vec<(String, Option<String>)>;

/// An HTTP request and the state that its handler works with.
pub struct RequestContext {
    /// The request's method, URI and headers.
    pub parts: Parts,
    /// Headers to add to the response, whether the handler succeeds or fails.
    pub response_headers: HeaderMap,
    path_params: PathParams,
    body: Option<Incoming>,
    /// The body, if [`RequestContext::buffer_body`] has read it.
    buffered: Bytes,
    listener: Arc<ListenerState>,
    /// The client's bandwidth throttle, set once the client is identified.
    pub(crate) throttle: Option<Arc<dyn Throttle>>,
}

impl RequestContext {
    pub(crate) fn new(
        parts: Parts,
        body: Incoming,
        path_params: PathParams,
        listener: &Arc<ListenerState>,
    ) -> Self {
        let (response_headers, listener) = (HeaderMap::new(), Arc::clone(listener));
        Self {
            parts,
            response_headers,
            path_params,
            body: Some(body),
            buffered: Bytes::new(),
            listener,
            throttle: None,
        }
    }

    /// Returns the percent-decoded path parameter `name`, or `None` if it is missing or not UTF-8.
    pub fn path_param(&self, name: &str) -> Option<&str> {
        let param = self.path_params.iter().find(|(key, _)| key == name);
        param.and_then(|(_, value)| value.as_deref())
    }

    /// Returns the request's bearer token, without authenticating it.
    ///
    /// # Errors
    /// Returns a 401 problem if the token is missing or malformed.
    pub fn bearer_token(&self) -> Result<ApiKey, Problem> {
        bearer::bearer_token(&self.parts.headers)
    }

    /// Derives an idempotency key from `principal` and the request's method, path and
    /// `Idempotency-Key` header.
    ///
    /// A retry on any node gets the same key and is not applied twice. Without the header, returns
    /// a new unique key.
    ///
    /// # Errors
    /// Returns a 400 problem if the header is invalid, or 503 if the cluster is not available yet.
    pub fn idempotency_key(
        &self,
        principal: &str,
        entities: &Entities,
    ) -> Result<IdempotencyKey, Problem> {
        let Some(key) = self.parts.headers.get(IDEMPOTENCY_KEY) else {
            return Ok(entities.new_idempotency_key());
        };
        let key =
            key.to_str().ok().filter(|key| (1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&key.len()));
        let invalid = || {
            let detail =
                format!("must be 1 to {MAX_IDEMPOTENCY_KEY_BYTES} printable characters").into();
            vec![FieldError { field: "Idempotency-Key", code: "invalid", detail }]
        };
        // Include the method and path, so that a key reused on another endpoint does not return the
        // wrong result.
        let (method, path) = (&self.parts.method, self.parts.uri.path());
        let name = format!("{method} {path} {}", key.ok_or_else(invalid)?);
        Ok(entities.derive_idempotency_key(principal, &name)?)
    }

    /// Returns the scheme and host that the client used, for building URLs in responses.
    pub fn origin(&self) -> Origin {
        forwarded::request_origin(
            &self.parts.headers,
            self.listener.scheme,
            self.peer(),
            &self.listener.trusted_proxies,
        )
    }

    /// Returns the client's address for rate and connection limits, if known.
    pub fn client_addr(&self) -> Option<ClientAddr> {
        Some(self.listener.client_addr(&self.parts.headers, self.peer()?))
    }

    /// Records that this request was rejected by a per-address limit. Logs a warning for the
    /// operator if the address belongs to a trusted proxy.
    pub fn record_rejection(&self) {
        if let Some(peer) = self.peer() {
            self.listener.record_rejection(&self.parts.headers, peer);
        }
    }

    /// Returns `true` if a trusted proxy sent the request on its own behalf.
    pub(crate) fn is_from_proxy(&self) -> bool {
        self.is_from(&self.listener.trusted_proxies)
    }

    /// Waits until a connection limit is almost reached and this connection should make room for
    /// another client. A long poll should then respond and close the connection.
    pub async fn eviction_requested(&self) {
        self.listener.eviction_requested(self.client_addr()).await;
    }

    /// Returns `true` if the client's IP address is known and is in one of `networks`.
    pub(crate) fn is_from(&self, networks: &[Subnet]) -> bool {
        let client =
            |peer| forwarded::client_ip(&self.parts.headers, peer, &self.listener.trusted_proxies);
        self.peer().and_then(client).is_some_and(|client| Subnet::any_contains(networks, client))
    }

    /// Returns the peer address and user agent, which together identify a readiness prober.
    pub(crate) fn prober_id(&self) -> Option<ProberId> {
        /// Number of `User-Agent` characters that are kept to identify a caller of `/readyz`. This
        /// is enough, because such callers send only a name and a version.
        const MAX_USER_AGENT_CHARS: usize = 64;
        let user_agent = self
            .parts
            .headers
            .get(header::USER_AGENT)
            .and_then(|user_agent| user_agent.to_str().ok());
        Some((
            self.peer()?,
            user_agent.unwrap_or_default().chars().take(MAX_USER_AGENT_CHARS).collect(),
        ))
    }

    /// Returns the connection's memory budget.
    pub fn budget(&self) -> &MemoryBudget {
        &self
            .parts
            .extensions
            .get::<PeerInfo>()
            .expect("the listener adds PeerInfo to every request")
            .budget
    }

    /// Reserves `bytes` of the client memory budget until the reservation is dropped.
    ///
    /// # Errors
    /// Returns a 503 problem if the budget is exhausted.
    pub fn reserve_memory(&self, bytes: usize) -> Result<MemoryReservation, Problem> {
        let mut reservation = self.budget().reservation();
        reservation.try_resize(bytes).map_err(|_exhausted| codes::OVERLOADED)?;
        Ok(reservation)
    }

    fn peer(&self) -> Option<IpAddr> {
        self.parts.extensions.get::<PeerInfo>().map(|peer| peer.address)
    }

    /// Applies a bandwidth throttle to the request body and the response body.
    pub fn throttle(&mut self, throttle: Arc<dyn Throttle>) {
        self.throttle = Some(throttle);
    }

    /// Returns `true` if the headers indicate a non-empty body.
    pub fn has_body(&self) -> bool {
        let headers = &self.parts.headers;
        request_body::is_present(headers)
            && headers.get(header::CONTENT_LENGTH).is_none_or(|length| length != "0")
    }

    /// Returns the listener's maximum request body size, in bytes.
    pub fn max_body_bytes(&self) -> usize {
        self.listener.limits.max_body_bytes
    }

    /// Checks `Content-Length` against `max_bytes` without reading the body.
    ///
    /// # Errors
    /// Returns a 413 problem if the length is too large, or 400 if it is not a number.
    pub fn check_content_length(&self, max_bytes: usize) -> Result<(), Problem> {
        request_body::check_content_length(&self.parts.headers, max_bytes)
    }

    /// Reads a required request body.
    ///
    /// # Errors
    /// Returns a 411 problem if there is no body, 413 if it exceeds `max_bytes`, 408 on a timeout,
    /// or 503 if the memory budget is exhausted.
    pub async fn body(&mut self, max_bytes: usize) -> Result<Bytes, Problem> {
        match request_body::is_present(&self.parts.headers) {
            true => self.body_or_empty(max_bytes).await,
            false => Err(codes::LENGTH_REQUIRED.into()),
        }
    }

    /// Reads the request body, or returns empty bytes if there is none.
    ///
    /// # Errors
    /// Returns a 413 problem if the body exceeds `max_bytes`, 408 on a timeout, or 503 if the
    /// memory budget is exhausted.
    pub async fn body_or_empty(&mut self, max_bytes: usize) -> Result<Bytes, Problem> {
        self.check_content_length(max_bytes)?;
        let Some(body) = self.body.take() else {
            return match std::mem::take(&mut self.buffered) {
                body if body.len() > max_bytes => Err(request_body::too_large(max_bytes)),
                body => Ok(body),
            };
        };
        request_body::read(body, max_bytes, self.body_timeout(), self.throttle.as_deref()).await
    }

    /// Reads the whole body and keeps it for later calls that read the body.
    ///
    /// Call this before checking credentials. Otherwise they could be revoked while a slow client
    /// is still sending.
    ///
    /// # Errors
    /// Returns a 413 problem if the body is too large, 408 on a timeout, or 503 if the memory
    /// budget is exhausted.
    pub async fn buffer_body(&mut self) -> Result<(), Problem> {
        self.buffered = self.body_or_empty(self.max_body_bytes()).await?;
        Ok(())
    }

    /// Reads the body and parses it as JSON.
    ///
    /// # Errors
    /// Returns a 400 problem with `hint` as its detail if the body is not a valid `T`. Also fails
    /// if the body is too large (413), times out (408) or exceeds the memory budget (503).
    pub async fn json<T: DeserializeOwned>(&mut self, hint: &'static str) -> Result<T, Problem> {
        let body = self.body_or_empty(self.max_body_bytes()).await?;
        let parsed = serde_json::from_slice(&body).and_then(|mut value| {
            normalize_integers(&mut value);
            serde_json::from_value(value)
        });
        parsed.map_err(|_| Problem::from(codes::BAD_JSON).detail(hint))
    }

    fn body_timeout(&self) -> Duration {
        self.listener.limits.body_timeout
    }
}
