//! Dispatch at one port: from a request to its route, and what all answers have in common.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use heliograph_websocket::{self as websocket, Entropy};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use hyper::body::Incoming;
use metrics::counter;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::time::Instant;

use crate::{
    Answer, Call, Origin, Problem, Scheme, Visitor,
    call::{Asker, Parameters},
    codes,
    facts::Facts,
    handler::{Handler, Reply},
    metrics::{self as names, REQUESTS},
    origin,
    source::Visit,
    upgrade::{self, SubProtocol, Upgrade},
};

/// Browsers that came by TLS come by nothing else for a year (RFC 6797).
const SECURE: &str = "max-age=31536000";

/// Answers a call; also the header fields that it wants in the answer, whichever it is.
type Handle =
    Box<dyn Fn(Call) -> BoxFuture<'static, (Result<Answer, Problem>, HeaderMap)> + Send + Sync>;

/// Checks whoever asks at a port.
pub(crate) type Guard = Box<dyn Fn(&Parts) -> Result<(), Problem> + Send + Sync>;

/// A change that somebody asked for, and how that was answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asked {
    /// The route's name in metrics.
    pub route: &'static str,
    /// The node that the path names, where it has a part `{node}`.
    pub node: Option<u16>,
    /// The answer's status; `None` where whoever asked went away before, and what came of it is not known.
    pub status: Option<u16>,
}

/// Tells the auditor once a change is answered, or will not be.
struct Witness {
    desk: Arc<Desk>,
    asked: Asked,
}

impl Drop for Witness {
    fn drop(&mut self) {
        if let Some(auditor) = &self.desk.table.auditor {
            auditor(self.asked);
        }
    }
}

/// Hears of all changes that are asked for at a port.
pub(crate) type Auditor = Box<dyn Fn(Asked) + Send + Sync>;

/// What is answered at a path.
pub(crate) struct Resource {
    path: String,
    /// In metrics.
    name: &'static str,
    methods: Vec<(Method, Handle)>,
    /// The first is spoken with clients who name none.
    protocols: Vec<SubProtocol>,
    pub(crate) is_for_watchers: bool,
    /// The port's guard is not asked.
    pub(crate) is_for_everybody: bool,
}

impl Resource {
    /// Answers whether the method was free.
    pub(crate) fn add(
        &mut self,
        method: Method,
        handle: impl Fn(Call) -> BoxFuture<'static, (Result<Answer, Problem>, HeaderMap)>
        + Send
        + Sync
        + 'static,
    ) -> bool {
        let is_free = self.methods.iter().all(|(known, _)| *known != method);
        self.methods.push((method, Box::new(handle)));
        is_free
    }

    /// Answers whether the sub-protocol's name was free.
    pub(crate) fn speak(&mut self, protocol: SubProtocol) -> bool {
        let is_free = self.protocols.iter().all(|known| known.name != protocol.name);
        self.protocols.push(protocol);
        is_free
    }

    fn handle(&self, method: &Method) -> Option<&Handle> {
        let wanted = if *method == Method::HEAD { &Method::GET } else { method };
        self.methods.iter().find(|(known, _)| known == wanted).map(|(_, handle)| handle)
    }

    /// The methods it takes, as in `Allow`.
    fn allow(&self) -> HeaderValue {
        let mut names: Vec<&str> = self.methods.iter().map(|(method, _)| method.as_str()).collect();
        if names.contains(&"GET") {
            names.push("HEAD");
        } else if !self.protocols.is_empty() {
            names.push("GET");
        }
        if !self.methods.is_empty() {
            names.push("OPTIONS");
        }
        HeaderValue::from_str(&names.join(", ")).expect("names of methods are header values")
    }
}

/// What is answered at a port.
#[derive(Default)]
pub(crate) struct Table {
    paths: matchit::Router<usize>,
    resources: Vec<Resource>,
    pub(crate) guard: Option<Guard>,
    pub(crate) auditor: Option<Auditor>,
}

impl Table {
    /// What is answered at `path`; `None` where another path is so like it that some requests would fit both.
    pub(crate) fn at(&mut self, path: &str, name: &'static str) -> Option<&mut Resource> {
        let found = self.resources.iter().position(|resource| resource.path == path);
        let index = match found {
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
                    is_for_watchers: false,
                    is_for_everybody: false,
                });
                index
            }
        };
        self.resources.get_mut(index)
    }
}

/// Answers the requests of one port.
pub(crate) struct Desk {
    table: Table,
    port: Arc<Facts>,
    /// Whether browsers may ask from any page: a key in a header is what authorises, and no cookie does.
    is_open_to_pages: bool,
    entropy: Mutex<Entropy>,
}

impl Desk {
    pub(crate) fn new(table: Table, port: Arc<Facts>, is_open_to_pages: bool) -> Self {
        for resource in &table.resources {
            // Of answers those are there from the start that alerts are made of.
            for status in ["500", "503"] {
                counter!(REQUESTS, "route" => resource.name, "status" => status).increment(0);
            }
        }
        Self { table, port, is_open_to_pages, entropy: Mutex::new(Entropy::from_system()) }
    }

    fn find(&self, path: &str) -> Option<(&Resource, Parameters)> {
        // Who types in an address that ends in a slash asks for `//api`.
        if path.contains("//") {
            let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
            return self.find(&format!("/{}", parts.join("/")));
        }
        let found = self.table.paths.at(path).ok()?;
        let decode = |text: &str| percent_decode_str(text).decode_utf8().ok().map(Into::into);
        let parameters = found.params.iter().map(|(name, text)| (name.to_owned(), decode(text)));
        Some((&self.table.resources[*found.value], parameters.collect()))
    }

    async fn dispatch(self: Arc<Self>, request: Request<Incoming>) -> Reply {
        let began = Instant::now();
        let (parts, body) = request.into_parts();
        let is_secure = self.origin(&parts).scheme == Scheme::Tls;
        let found = self.find(parts.uri.path());
        let resource = found.as_ref().map(|(resource, _)| *resource);
        let mut witness = self.witness(&parts.method, found.as_ref());
        let mut fields = HeaderMap::new();
        let mut reply = match self.reply(found, parts, body, &mut fields).await {
            Ok(reply) => reply,
            Err(problem) => Reply::Answer(problem.into_response()),
        };
        let (Reply::Answer(response) | Reply::Upgrade(response, _)) = &mut reply;
        let status = response.status().as_u16();
        let headers = response.headers_mut();
        for (name, value) in &fields {
            headers.append(name, value.clone());
        }
        if self.is_open_to_pages && resource.is_none_or(|resource| !resource.is_for_watchers) {
            write_cors(headers);
            if is_secure {
                headers.insert(header::STRICT_TRANSPORT_SECURITY, HeaderValue::from_static(SECURE));
            }
        }
        if let Some(witness) = &mut witness {
            witness.asked.status = Some(status);
        }
        let name = resource.map_or("none", |resource| resource.name);
        names::request(name, status, began.elapsed().as_secs_f64());
        reply
    }

    /// Whoever needs no token changes nothing.
    fn witness(
        self: &Arc<Self>,
        method: &Method,
        found: Option<&(&Resource, Parameters)>,
    ) -> Option<Witness> {
        let (resource, parameters) = found.filter(|(resource, _)| !resource.is_for_everybody)?;
        let is_change =
            resource.methods.iter().any(|(known, _)| known == method && !method.is_safe());
        let asked = Asked { route: resource.name, node: node(parameters), status: None };
        is_change.then(|| Witness { desk: Arc::clone(self), asked })
    }

    /// What the client asked for.
    fn origin(&self, parts: &Parts) -> Origin {
        let asker = parts.extensions.get::<Asker>().expect("every request has one");
        origin::of(&parts.headers, self.port.scheme, Some(asker.address), &self.port.proxies)
    }

    async fn reply(
        &self,
        found: Option<(&Resource, Parameters)>,
        parts: Parts,
        body: Incoming,
        fields: &mut HeaderMap,
    ) -> Result<Reply, Problem> {
        let is_for_everybody =
            found.as_ref().is_some_and(|(resource, _)| resource.is_for_everybody);
        if let Some(guard) = self.table.guard.as_ref().filter(|_| !is_for_everybody) {
            guard(&parts)?;
        }
        let (resource, parameters) = found.ok_or(codes::NOT_FOUND)?;
        let asker = parts.extensions.get::<Asker>().expect("every request has one");
        // Proxies ask for themselves how the node does: whatever their clients do, they are to hear it.
        let visit = match resource.is_for_watchers {
            true => None,
            false => self.port.visit(&parts.headers, asker.address)?,
        };
        // There may be a page as well.
        let is_upgrade = !resource.protocols.is_empty() && upgrade::is_wanted(&parts.headers);
        if let Some(handle) = resource.handle(&parts.method).filter(|_| !is_upgrade) {
            let (answered, further) = handle(Call::new(parts, body, parameters, &self.port)).await;
            *fields = further;
            return answered.map(Reply::Answer);
        }
        if parts.method == Method::GET && !resource.protocols.is_empty() {
            return self.upgrade(resource, &parts, visit);
        }
        if parts.method == Method::OPTIONS && !resource.methods.is_empty() {
            return Ok(Reply::Answer(preflight(resource, &parts.headers)));
        }
        Err(Problem::from(codes::METHOD_NOT_ALLOWED).header(header::ALLOW, resource.allow()))
    }

    fn upgrade(
        &self,
        resource: &Resource,
        parts: &Parts,
        visit: Option<Visit>,
    ) -> Result<Reply, Problem> {
        let mut response = upgrade::accept(parts)?;
        let (protocol, is_named) = upgrade::choose(&parts.headers, &resource.protocols);
        let asker = parts.extensions.get::<Asker>().expect("every request has one");
        let (budget, origin) = (asker.budget.clone(), self.origin(parts));
        let source = self.port.source(&parts.headers, asker.address);
        let answer = response.headers_mut();
        let upgrade = Upgrade { request: parts, answer, budget, origin, source };
        let meaning = (protocol.accept)(upgrade)?;
        if is_named {
            let name = HeaderValue::from_static(protocol.name);
            answer.insert(header::SEC_WEBSOCKET_PROTOCOL, name);
        }
        let (config, entropy) = (Arc::clone(&protocol.config), self.entropy.lock().fork());
        let cpu = protocol.cpu.clone();
        let takeover = Box::new(move |stream, read: Bytes, visitor: Visitor| -> BoxFuture<_> {
            let host = upgrade::Place::new(visitor, visit);
            let connection =
                websocket::Connection::new(stream, &read, config, meaning, host, entropy);
            cpu.limit(source, Box::pin(connection))
        });
        Ok(Reply::Upgrade(response, takeover))
    }
}

impl Handler for Desk {
    fn handle(self: Arc<Self>, request: Request<Incoming>) -> BoxFuture<'static, Reply> {
        Box::pin(self.dispatch(request))
    }

    fn refuse(&self, problem: Problem) -> Answer {
        let mut answer = problem.into_response();
        if self.is_open_to_pages {
            write_cors(answer.headers_mut());
        }
        answer
    }

    fn is_probe(&self, path: &str) -> bool {
        self.find(path).is_some_and(|(resource, _)| resource.is_for_watchers)
    }
}

/// The part `{node}` of a path.
fn node(parameters: &Parameters) -> Option<u16> {
    let (_, node) = parameters.iter().find(|(name, _)| name == "node")?;
    node.as_ref()?.parse().ok()
}

fn write_cors(headers: &mut HeaderMap) {
    const EXPOSED: &str = "Retry-After, RateLimit, RateLimit-Policy, WWW-Authenticate, \
                           Accept-Ranges, Content-Disposition, Content-Range, ETag";
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED));
}

/// What a page may send: what its script wants to.
fn preflight(resource: &Resource, request: &HeaderMap) -> Answer {
    let mut response = Response::new(Bytes::new().into());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(header::ALLOW, resource.allow());
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, resource.allow());
    if let Some(wanted) = request.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, wanted.clone());
    }
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("86400"));
    response
}
