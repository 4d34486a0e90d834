//! A request on its way through a door.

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
    http::{bearer, forwarded, json_numbers::normalize_integers, request_body},
    listener::{readiness_probers::ProberId, state::ListenerState},
};

/// The client's name for what it asks for (draft-ietf-httpapi-idempotency-key-header).
const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The longest: UUIDs take 36.
const MAX_IDEMPOTENCY_KEY_BYTES: usize = 255;

/// Who is at the other end of a request's connection. Among the request's extensions.
#[derive(Clone, Debug)]
pub(crate) struct PeerInfo {
    /// The client's address, or the last proxy's before us.
    pub(crate) address: IpAddr,
    /// What the connection may hold.
    pub(crate) budget: MemoryBudget,
}

/// What stands in a path for the names of its route, decoded; `None` where that is not UTF-8.
pub(crate) type PathParams = Vec<(String, Option<String>)>;

/// A request, and what becomes known on the way of it.
pub struct RequestContext {
    /// The request's head.
    pub parts: Parts,
    /// Header fields of the answer, whichever it is.
    pub response_headers: HeaderMap,
    path_params: PathParams,
    body: Option<Incoming>,
    /// The body, if [`RequestContext::buffer_body`] has read it.
    buffered: Bytes,
    listener: Arc<ListenerState>,
    /// That of whoever asks, once that is known.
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

    /// What stands in the path for `{name}` of the route, decoded; `None` where that is not UTF-8.
    pub fn path_param(&self, name: &str) -> Option<&str> {
        let param = self.path_params.iter().find(|(key, _)| key == name);
        param.and_then(|(_, value)| value.as_deref())
    }

    /// The API key that came with it. Whether it is valid, the cluster knows.
    ///
    /// # Errors
    /// 401 where there is none.
    pub fn bearer_token(&self) -> Result<ApiKey, Problem> {
        bearer::bearer_token(&self.parts.headers)
    }

    /// Names what is to be done, for `who`: by the request's `Idempotency-Key`, its method and path, so that a
    /// repeat of it is not done again, at whichever node; without a key by nothing.
    ///
    /// # Errors
    /// 400 for a key that is none, 503 while there is no cluster.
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
        // A client that counts anew for each thing it does gets no answer to another one.
        let (method, path) = (&self.parts.method, self.parts.uri.path());
        let name = format!("{method} {path} {}", key.ok_or_else(invalid)?);
        Ok(entities.derive_idempotency_key(principal, &name)?)
    }

    /// What the client asked for: as we give out addresses.
    pub fn origin(&self) -> Origin {
        forwarded::request_origin(
            &self.parts.headers,
            self.listener.scheme,
            self.peer(),
            &self.listener.trusted_proxies,
        )
    }

    /// Where it comes from, for limits, as far as is known.
    pub fn client_addr(&self) -> Option<ClientAddr> {
        Some(self.listener.client_addr(&self.parts.headers, self.peer()?))
    }

    /// Notes that a limit of its [`RequestContext::client_addr`] refused it: operators hear of it where that is a proxy.
    pub fn record_rejection(&self) {
        if let Some(peer) = self.peer() {
            self.listener.record_rejection(&self.parts.headers, peer);
        }
    }

    /// Whether a trusted proxy asks for itself.
    pub(crate) fn is_from_proxy(&self) -> bool {
        self.is_from(&self.listener.trusted_proxies)
    }

    /// Waits until others need the connection's place, if this only waits for something to happen: its answer is to
    /// end the connection then.
    pub async fn eviction_requested(&self) {
        self.listener.eviction_requested(self.client_addr()).await;
    }

    /// Whether it comes from one of `networks`, as far as is known.
    pub(crate) fn is_from(&self, networks: &[Subnet]) -> bool {
        let client =
            |peer| forwarded::client_ip(&self.parts.headers, peer, &self.listener.trusted_proxies);
        self.peer().and_then(client).is_some_and(|client| Subnet::any_contains(networks, client))
    }

    /// Who asks, as far as that tells those apart who ask again and again.
    pub(crate) fn prober_id(&self) -> Option<ProberId> {
        /// What they call themselves is a word and a version.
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

    /// What the connection may hold.
    pub fn budget(&self) -> &MemoryBudget {
        &self.parts.extensions.get::<PeerInfo>().expect("every request has one").budget
    }

    /// Holds memory for what becomes of the request, until it is dropped.
    ///
    /// # Errors
    /// 503 where there is none.
    pub fn reserve_memory(&self, bytes: usize) -> Result<MemoryReservation, Problem> {
        let mut reservation = self.budget().reservation();
        reservation.try_resize(bytes).map_err(|_exhausted| codes::OVERLOADED)?;
        Ok(reservation)
    }

    fn peer(&self) -> Option<IpAddr> {
        self.parts.extensions.get::<PeerInfo>().map(|peer| peer.address)
    }

    /// Has its body be read, and its answer written, at this pace.
    pub fn throttle(&mut self, throttle: Arc<dyn Throttle>) {
        self.throttle = Some(throttle);
    }

    /// Whether it has a body that is not empty.
    pub fn has_body(&self) -> bool {
        let headers = &self.parts.headers;
        request_body::is_present(headers)
            && headers.get(header::CONTENT_LENGTH).is_none_or(|length| length != "0")
    }

    /// Bytes of a body that this port takes at most.
    pub fn max_body_bytes(&self) -> usize {
        self.listener.limits.max_body_bytes
    }

    /// Refuses a declared length over `bytes_max`, before anything is read.
    ///
    /// # Errors
    /// 413, or 400 where the length is no number.
    pub fn check_content_length(&self, max_bytes: usize) -> Result<(), Problem> {
        request_body::check_content_length(&self.parts.headers, max_bytes)
    }

    /// Reads the body, which must be there.
    ///
    /// # Errors
    /// 411 without one, 413 where it is larger than `bytes_max`, 408 where it takes too long, 503 where
    /// there is no memory for it.
    pub async fn body(&mut self, max_bytes: usize) -> Result<Bytes, Problem> {
        match request_body::is_present(&self.parts.headers) {
            true => self.body_or_empty(max_bytes).await,
            false => Err(codes::LENGTH_REQUIRED.into()),
        }
    }

    /// Reads the body; an empty one where there is none.
    ///
    /// # Errors
    /// See [`RequestContext::body`].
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

    /// Waits for the whole body and keeps it for the methods that read it. Credentials that are
    /// checked after this call cannot be revoked while a slow client is still sending.
    ///
    /// # Errors
    /// See [`RequestContext::body`].
    pub async fn buffer_body(&mut self) -> Result<(), Problem> {
        self.buffered = self.body_or_empty(self.max_body_bytes()).await?;
        Ok(())
    }

    /// Reads a body of JSON; `advice` says what to send instead of what is none.
    ///
    /// # Errors
    /// See [`RequestContext::body`]; 400 for what is no `T`.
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
