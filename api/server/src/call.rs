//! A request on its way through a door.

use std::{net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_contracts::{
    ApiKey,
    entities::{Entities, Once},
};
use http::{HeaderMap, header, request::Parts};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;

use crate::{
    Budget, Claim, FieldError, Origin, Pace, Problem, Source, Subnet, bearer, body, codes,
    facts::Facts, numbers::make_whole, origin, watchers::Who,
};

/// The client's name for what it asks for (draft-ietf-httpapi-idempotency-key-header).
const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The longest: UUIDs take 36.
const KEY_BYTES_MAX: usize = 255;

/// Who is at the other end of a request's connection. Among the request's extensions.
#[derive(Clone, Debug)]
pub(crate) struct Asker {
    /// The client's address, or the last proxy's before us.
    pub(crate) address: IpAddr,
    /// What the connection may hold.
    pub(crate) budget: Budget,
}

/// What stands in a path for the names of its route, decoded; `None` where that is not UTF-8.
pub(crate) type Parameters = Vec<(String, Option<String>)>;

/// A request, and what becomes known on the way of it.
pub struct Call {
    /// The request's head.
    pub parts: Parts,
    /// Header fields of the answer, whichever it is.
    pub answer: HeaderMap,
    parameters: Parameters,
    body: Option<Incoming>,
    /// The body, if [`Call::buffer_body`] has read it.
    buffered: Bytes,
    port: Arc<Facts>,
    /// That of whoever asks, once that is known.
    pub(crate) pace: Option<Arc<dyn Pace>>,
}

impl Call {
    pub(crate) fn new(
        parts: Parts,
        body: Incoming,
        parameters: Parameters,
        port: &Arc<Facts>,
    ) -> Self {
        let (answer, port) = (HeaderMap::new(), Arc::clone(port));
        Self {
            parts,
            answer,
            parameters,
            body: Some(body),
            buffered: Bytes::new(),
            port,
            pace: None,
        }
    }

    /// What stands in the path for `{name}` of the route, decoded; `None` where that is not UTF-8.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        let found = self.parameters.iter().find(|(known, _)| known == name);
        found.and_then(|(_, value)| value.as_deref())
    }

    /// The API key that came with it. Whether it is valid, the cluster knows.
    ///
    /// # Errors
    /// 401 where there is none.
    pub fn bearer(&self) -> Result<ApiKey, Problem> {
        bearer::bearer(&self.parts.headers)
    }

    /// Names what is to be done, for `who`: by the request's `Idempotency-Key`, its method and path, so that a
    /// repeat of it is not done again, at whichever node; without a key by nothing.
    ///
    /// # Errors
    /// 400 for a key that is none, 503 while there is no cluster.
    pub fn once(&self, who: &str, entities: &Entities) -> Result<Once, Problem> {
        let Some(key) = self.parts.headers.get(IDEMPOTENCY_KEY) else { return Ok(entities.once()) };
        let key = key.to_str().ok().filter(|key| (1..=KEY_BYTES_MAX).contains(&key.len()));
        let wrong = || {
            let detail = format!("must be 1 to {KEY_BYTES_MAX} printable characters").into();
            vec![FieldError { field: "Idempotency-Key", code: "invalid", detail }]
        };
        // A client that counts anew for each thing it does gets no answer to another one.
        let (method, path) = (&self.parts.method, self.parts.uri.path());
        let name = format!("{method} {path} {}", key.ok_or_else(wrong)?);
        Ok(entities.named(who, &name)?)
    }

    /// What the client asked for: as we give out addresses.
    pub fn origin(&self) -> Origin {
        origin::of(&self.parts.headers, self.port.scheme, self.peer(), &self.port.proxies)
    }

    /// Where it comes from, for limits, as far as is known.
    pub fn source(&self) -> Option<Source> {
        Some(self.port.source(&self.parts.headers, self.peer()?))
    }

    /// Notes that a limit of its [`Call::source`] refused it: operators hear of it where that is a proxy.
    pub fn note_refused(&self) {
        if let Some(peer) = self.peer() {
            self.port.note_refused(&self.parts.headers, peer);
        }
    }

    /// Whether a trusted proxy asks for itself.
    pub(crate) fn is_from_proxy(&self) -> bool {
        self.is_from(&self.port.proxies)
    }

    /// Waits until others need the connection's place, if this only waits for something to happen: its answer is to
    /// end the connection then.
    pub async fn place_is_wanted(&self) {
        self.port.place_is_wanted(self.source()).await;
    }

    /// Whether it comes from one of `networks`, as far as is known.
    pub(crate) fn is_from(&self, networks: &[Subnet]) -> bool {
        let client = |peer| origin::client(&self.parts.headers, peer, &self.port.proxies);
        self.peer().and_then(client).is_some_and(|client| Subnet::any_contains(networks, client))
    }

    /// Who asks, as far as that tells those apart who ask again and again.
    pub(crate) fn asker(&self) -> Option<Who> {
        /// What they call themselves is a word and a version.
        const NAME_MAX: usize = 64;
        let name = self.parts.headers.get(header::USER_AGENT).and_then(|name| name.to_str().ok());
        Some((self.peer()?, name.unwrap_or_default().chars().take(NAME_MAX).collect()))
    }

    /// What the connection may hold.
    pub fn budget(&self) -> &Budget {
        &self.parts.extensions.get::<Asker>().expect("every request has one").budget
    }

    /// Holds memory for what becomes of the request, until it is dropped.
    ///
    /// # Errors
    /// 503 where there is none.
    pub fn hold(&self, bytes: usize) -> Result<Claim, Problem> {
        let mut claim = self.budget().claim();
        claim.hold(bytes).map_err(|_exhausted| codes::OVERLOADED)?;
        Ok(claim)
    }

    fn peer(&self) -> Option<IpAddr> {
        self.parts.extensions.get::<Asker>().map(|asker| asker.address)
    }

    /// Has its body be read, and its answer written, at this pace.
    pub fn pace(&mut self, pace: Arc<dyn Pace>) {
        self.pace = Some(pace);
    }

    /// Whether it has a body that is not empty.
    pub fn has_body(&self) -> bool {
        let headers = &self.parts.headers;
        body::is_announced(headers)
            && headers.get(header::CONTENT_LENGTH).is_none_or(|length| length != "0")
    }

    /// Bytes of a body that this port takes at most.
    pub fn body_bytes_max(&self) -> usize {
        self.port.limits.body_bytes_max
    }

    /// Refuses a declared length over `bytes_max`, before anything is read.
    ///
    /// # Errors
    /// 413, or 400 where the length is no number.
    pub fn check_declared(&self, bytes_max: usize) -> Result<(), Problem> {
        body::check_declared(&self.parts.headers, bytes_max)
    }

    /// Reads the body, which must be there.
    ///
    /// # Errors
    /// 411 without one, 413 where it is larger than `bytes_max`, 408 where it takes too long, 503 where
    /// there is no memory for it.
    pub async fn body(&mut self, bytes_max: usize) -> Result<Bytes, Problem> {
        match body::is_announced(&self.parts.headers) {
            true => self.any_body(bytes_max).await,
            false => Err(codes::LENGTH_REQUIRED.into()),
        }
    }

    /// Reads the body; an empty one where there is none.
    ///
    /// # Errors
    /// See [`Call::body`].
    pub async fn any_body(&mut self, bytes_max: usize) -> Result<Bytes, Problem> {
        self.check_declared(bytes_max)?;
        let Some(body) = self.body.take() else {
            return match std::mem::take(&mut self.buffered) {
                body if body.len() > bytes_max => Err(body::too_large(bytes_max)),
                body => Ok(body),
            };
        };
        body::read(body, bytes_max, self.body_timeout(), self.pace.as_deref()).await
    }

    /// Waits for the whole body and keeps it for the methods that read it. Credentials that are
    /// checked after this call cannot be revoked while a slow client is still sending.
    ///
    /// # Errors
    /// See [`Call::body`].
    pub async fn buffer_body(&mut self) -> Result<(), Problem> {
        self.buffered = self.any_body(self.body_bytes_max()).await?;
        Ok(())
    }

    /// Reads a body of JSON; `advice` says what to send instead of what is none.
    ///
    /// # Errors
    /// See [`Call::body`]; 400 for what is no `T`.
    pub async fn json<T: DeserializeOwned>(&mut self, advice: &'static str) -> Result<T, Problem> {
        let body = self.any_body(self.body_bytes_max()).await?;
        let read = serde_json::from_slice(&body).and_then(|mut value| {
            make_whole(&mut value);
            serde_json::from_value(value)
        });
        read.map_err(|_| Problem::from(codes::BAD_JSON).detail(advice))
    }

    fn body_timeout(&self) -> Duration {
        self.port.limits.body_timeout
    }
}
