//! Routes the requests of one listener and adds the headers common to all responses.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use heliograph_websocket::{self as websocket, FastRng};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use hyper::body::Incoming;
use metrics::counter;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::time::Instant;

use crate::{
    ConnectionContext, HttpResponse, Origin, Problem, RequestContext, Scheme, codes,
    connection::{admission::ListenerState, forwarded},
    http::{
        handler::{HttpHandler, Reply},
        request_context::{PathParams, PeerInfo},
        upgrade::{self, SubProtocol, UpgradeRequest},
    },
    limits::connections::ConnectionPermit,
    metrics::{self as names, REQUESTS},
};

/// `Strict-Transport-Security` value that makes browsers use only HTTPS for 1 year (RFC 6797).
const HSTS_VALUE: &str = "max-age=31536000";

/// A type-erased route handler. Returns its result and the headers to add on success or failure.
type BoxedHandler = Box<
    dyn Fn(RequestContext) -> BoxFuture<'static, (Result<HttpResponse, Problem>, HeaderMap)>
        + Send
        + Sync,
>;

/// A function that authorizes requests before they are routed.
pub(crate) type Guard = Box<dyn Fn(&Parts) -> Result<(), Problem> + Send + Sync>;

/// A state-changing request and its outcome, for the audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditEvent {
    /// The route name, as used in metrics.
    pub route: &'static str,
    /// The value of the `{node}` path parameter, if the route has one.
    pub node: Option<u16>,
    /// The response status, or `None` if the client disconnected first and the outcome is unknown.
    pub status: Option<u16>,
}

/// Sends an audit event when dropped, so that canceled requests are recorded too.
struct AuditGuard {
    dispatcher: Arc<Dispatcher>,
    event: AuditEvent,
}

impl Drop for AuditGuard {
    fn drop(&mut self) {
        if let Some(audit_sink) = &self.dispatcher.router.audit_sink {
            audit_sink(self.event);
        }
    }
}

/// Receives an event for every state-changing request on a listener.
pub(crate) type AuditSink = Box<dyn Fn(AuditEvent) + Send + Sync>;

/// The handlers and WebSocket subprotocols registered for one path.
pub(crate) struct Resource {
    path: String,
    /// The route name, as used in metrics.
    name: &'static str,
    methods: Vec<(Method, BoxedHandler)>,
    /// WebSocket subprotocols. The first is the default for clients that request none.
    protocols: Vec<SubProtocol>,
    pub(crate) is_probe: bool,
    /// Whether requests to this path skip the listener's authorization check.
    pub(crate) is_public: bool,
}

impl Resource {
    /// Adds a handler for `method`. Returns `false` if the method already had one.
    pub(crate) fn add_method(
        &mut self,
        method: Method,
        handler: impl Fn(
            RequestContext,
        ) -> BoxFuture<'static, (Result<HttpResponse, Problem>, HeaderMap)>
        + Send
        + Sync
        + 'static,
    ) -> bool {
        let is_new = self.methods.iter().all(|(existing, _)| *existing != method);
        self.methods.push((method, Box::new(handler)));
        is_new
    }

    /// Adds a WebSocket subprotocol. Returns `false` if its name was already registered.
    pub(crate) fn add_protocol(&mut self, protocol: SubProtocol) -> bool {
        let is_new = self.protocols.iter().all(|existing| existing.name != protocol.name);
        self.protocols.push(protocol);
        is_new
    }

    fn handler(&self, method: &Method) -> Option<&BoxedHandler> {
        let effective = if *method == Method::HEAD { &Method::GET } else { method };
        self.methods.iter().find(|(existing, _)| existing == effective).map(|(_, handler)| handler)
    }

    /// Returns the supported methods as an `Allow` header value.
    fn allow_header(&self) -> HeaderValue {
        let mut names: Vec<&str> = self.methods.iter().map(|(method, _)| method.as_str()).collect();
        if names.contains(&"GET") {
            names.push("HEAD");
        } else if !self.protocols.is_empty() {
            names.push("GET");
        }
        if !self.methods.is_empty() {
            names.push("OPTIONS");
        }
        HeaderValue::from_str(&names.join(", ")).expect("method names are valid header values")
    }
}

/// The routing table of one listener.
#[derive(Default)]
pub(crate) struct Router {
    paths: matchit::Router<usize>,
    resources: Vec<Resource>,
    pub(crate) guard: Option<Guard>,
    pub(crate) audit_sink: Option<AuditSink>,
}

impl Router {
    /// Returns the resource for `path`, creating it if needed. Returns `None` if the pattern
    /// conflicts with an existing one.
    pub(crate) fn resource_mut(&mut self, path: &str, name: &'static str) -> Option<&mut Resource> {
        let matched = self.resources.iter().position(|resource| resource.path == path);
        let index = match matched {
            Some(index) => index,
            None => {
                let index = self.resources.len();
                self.paths.insert(path, index).ok()?;
                let (methods, protocols) = (Vec::new(), Vec::new());
                let path = path.to_owned();
                self.resources.push(Resource {
                    path,
                    name,
                    methods,
                    protocols,
                    is_probe: false,
                    is_public: false,
                });
                index
            }
        };
        self.resources.get_mut(index)
    }
}

/// Dispatches the HTTP requests of one listener to their routes.
pub(crate) struct Dispatcher {
    router: Router,
    listener: Arc<ListenerState>,
    /// Whether any origin may call the API. This is safe because requests are authorized by a
    /// header, never by a cookie.
    cors_enabled: bool,
    entropy: Mutex<FastRng>,
}

impl Dispatcher {
    pub(crate) fn new(router: Router, listener: Arc<ListenerState>, cors_enabled: bool) -> Self {
        for resource in &router.resources {
            // Create each route's request counters for status 500 and 503 with a value of zero,
            // because alerts depend on these series.
            for status in ["500", "503"] {
                counter!(REQUESTS, "route" => resource.name, "status" => status).increment(0);
            }
        }
        Self { router, listener, cors_enabled, entropy: Mutex::new(FastRng::from_os_rng()) }
    }

    fn match_path(&self, path: &str) -> Option<(&Resource, PathParams)> {
        // Collapse repeated slashes. A base URL with a trailing slash produces paths such as
        // `//api`.
        if path.contains("//") {
            let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
            return self.match_path(&format!("/{}", parts.join("/")));
        }
        let matched = self.router.paths.at(path).ok()?;
        let decode = |text: &str| percent_decode_str(text).decode_utf8().ok().map(Into::into);
        let params = matched.params.iter().map(|(name, text)| (name.to_owned(), decode(text)));
        Some((&self.router.resources[*matched.value], params.collect()))
    }

    async fn dispatch(self: Arc<Self>, request: Request<Incoming>) -> Reply {
        let start = Instant::now();
        let (parts, body) = request.into_parts();
        let is_secure = self.origin(&parts).scheme == Scheme::Tls;
        let matched = self.match_path(parts.uri.path());
        let resource = matched.as_ref().map(|(resource, _)| *resource);
        let mut audit_guard = self.audit_guard(&parts.method, matched.as_ref());
        let mut extra_headers = HeaderMap::new();
        let mut reply = match self.route(matched, parts, body, &mut extra_headers).await {
            Ok(reply) => reply,
            Err(problem) => Reply::Response(problem.into_response()),
        };
        let (Reply::Response(response) | Reply::Upgrade(response, _)) = &mut reply;
        let status = response.status().as_u16();
        let headers = response.headers_mut();
        for (name, value) in &extra_headers {
            headers.append(name, value.clone());
        }
        if self.cors_enabled && resource.is_none_or(|resource| !resource.is_probe) {
            add_cors_headers(headers);
            if is_secure {
                headers.insert(
                    header::STRICT_TRANSPORT_SECURITY,
                    HeaderValue::from_static(HSTS_VALUE),
                );
            }
        }
        if let Some(audit_guard) = &mut audit_guard {
            audit_guard.event.status = Some(status);
        }
        let name = resource.map_or("none", |resource| resource.name);
        names::record_request(name, status, start.elapsed().as_secs_f64());
        reply
    }

    /// Returns an audit guard if the request can change state. Public routes never change state and
    /// are not audited.
    fn audit_guard(
        self: &Arc<Self>,
        method: &Method,
        matched: Option<&(&Resource, PathParams)>,
    ) -> Option<AuditGuard> {
        let (resource, params) = matched.filter(|(resource, _)| !resource.is_public)?;
        let is_mutation =
            resource.methods.iter().any(|(existing, _)| existing == method && !method.is_safe());
        let event = AuditEvent { route: resource.name, node: node(params), status: None };
        is_mutation.then(|| AuditGuard { dispatcher: Arc::clone(self), event })
    }

    /// Returns the scheme and host that the client used.
    fn origin(&self, parts: &Parts) -> Origin {
        let peer = parts
            .extensions
            .get::<PeerInfo>()
            .expect("the listener adds PeerInfo to every request");
        forwarded::request_origin(
            &parts.headers,
            self.listener.scheme,
            Some(peer.address),
            &self.listener.trusted_proxies,
        )
    }

    async fn route(
        &self,
        matched: Option<(&Resource, PathParams)>,
        parts: Parts,
        body: Incoming,
        extra_headers: &mut HeaderMap,
    ) -> Result<Reply, Problem> {
        let is_public = matched.as_ref().is_some_and(|(resource, _)| resource.is_public);
        if let Some(guard) = self.router.guard.as_ref().filter(|_| !is_public) {
            guard(&parts)?;
        }
        let (resource, params) = matched.ok_or(codes::NOT_FOUND)?;
        let peer = parts
            .extensions
            .get::<PeerInfo>()
            .expect("the listener adds PeerInfo to every request");
        // Do not apply bans and per-address limits to health probes. A proxy's health check must
        // succeed even if the clients behind the proxy exceed their limits.
        let permit = match resource.is_probe {
            true => None,
            false => self.listener.admit_request(&parts.headers, peer.address)?,
        };
        // A path can serve both a web page and WebSocket upgrades.
        let is_upgrade = !resource.protocols.is_empty() && upgrade::is_requested(&parts.headers);
        if let Some(handler) = resource.handler(&parts.method).filter(|_| !is_upgrade) {
            let (result, headers) =
                handler(RequestContext::new(parts, body, params, &self.listener)).await;
            *extra_headers = headers;
            return result.map(Reply::Response);
        }
        if parts.method == Method::GET && !resource.protocols.is_empty() {
            return self.upgrade(resource, &parts, permit);
        }
        if parts.method == Method::OPTIONS && !resource.methods.is_empty() {
            return Ok(Reply::Response(preflight(resource, &parts.headers)));
        }
        Err(Problem::from(codes::METHOD_NOT_ALLOWED).header(header::ALLOW, resource.allow_header()))
    }

    fn upgrade(
        &self,
        resource: &Resource,
        parts: &Parts,
        permit: Option<ConnectionPermit>,
    ) -> Result<Reply, Problem> {
        let mut response = upgrade::accept(parts)?;
        let (protocol, is_negotiated) =
            upgrade::select_protocol(&parts.headers, &resource.protocols);
        let peer = parts
            .extensions
            .get::<PeerInfo>()
            .expect("the listener adds PeerInfo to every request");
        let (budget, origin) = (peer.budget.clone(), self.origin(parts));
        let client_addr = self.listener.client_addr(&parts.headers, peer.address);
        let response_headers = response.headers_mut();
        let upgrade =
            UpgradeRequest { request: parts, response_headers, budget, origin, client_addr };
        let handler = (protocol.accept)(upgrade)?;
        if is_negotiated {
            let name = HeaderValue::from_static(protocol.name);
            response_headers.insert(header::SEC_WEBSOCKET_PROTOCOL, name);
        }
        let (config, entropy) = (Arc::clone(&protocol.config), self.entropy.lock().fork());
        let cpu = protocol.cpu.clone();
        let on_upgrade =
            Box::new(move |stream, read_buf: Bytes, conn: ConnectionContext| -> BoxFuture<_> {
                let host = upgrade::WebSocketHost::new(conn, permit);
                let connection = websocket::WebSocketConnection::new(
                    stream, &read_buf, config, handler, host, entropy,
                );
                cpu.limit(client_addr, Box::pin(connection))
            });
        Ok(Reply::Upgrade(response, on_upgrade))
    }
}

impl HttpHandler for Dispatcher {
    fn handle(self: Arc<Self>, request: Request<Incoming>) -> BoxFuture<'static, Reply> {
        Box::pin(self.dispatch(request))
    }

    fn reject(&self, problem: Problem) -> HttpResponse {
        let mut response = problem.into_response();
        if self.cors_enabled {
            add_cors_headers(response.headers_mut());
        }
        response
    }

    fn is_probe(&self, path: &str) -> bool {
        self.match_path(path).is_some_and(|(resource, _)| resource.is_probe)
    }
}

/// Parses the `{node}` path parameter.
fn node(params: &PathParams) -> Option<u16> {
    let (_, node_param) = params.iter().find(|(name, _)| name == "node")?;
    node_param.as_ref()?.parse().ok()
}

fn add_cors_headers(headers: &mut HeaderMap) {
    const EXPOSED_HEADERS: &str = "Retry-After, RateLimit, RateLimit-Policy, WWW-Authenticate, \
                           Accept-Ranges, Content-Disposition, Content-Range, ETag";
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    headers
        .insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED_HEADERS));
}

/// Builds a CORS preflight response that allows all requested headers.
fn preflight(resource: &Resource, request: &HeaderMap) -> HttpResponse {
    let mut response = Response::new(Bytes::new().into());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(header::ALLOW, resource.allow_header());
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, resource.allow_header());
    if let Some(requested) = request.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, requested.clone());
    }
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("86400"));
    response
}
