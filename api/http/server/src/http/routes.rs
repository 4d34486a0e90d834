//! Collects the HTTP routes of all frontends into one axum router per port.

use std::{collections::HashMap, sync::Arc};

use axum::{
    Router,
    handler::Handler,
    routing::{get, post},
};
use futures_util::future::BoxFuture;
use heliograph_websocket as websocket;
use http::{HeaderValue, Method, request::Parts};
use utoipa::openapi::OpenApi;
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};

use crate::{
    Problem,
    http::{
        audit::AuditEvent,
        openapi::{self, Document},
        operation::HttpOperation,
        upgrade::{self, AcceptFn, SubProtocol, UpgradeRequest},
    },
};

/// A route, protocol or listener was registered twice.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("frontend `{frontend}` cannot register {resource}: it is already registered")]
pub struct DuplicateRegistration {
    /// Description of the resource that was registered twice.
    pub resource: String,
    /// Name of the frontend that made the second registration.
    pub frontend: &'static str,
}

/// The result of a port's guard.
pub type GuardFuture<'a> = BoxFuture<'a, Result<(), Problem>>;
type Guard =
    Box<dyn for<'a> Fn(&'a mut Parts, Option<&'a HttpOperation>) -> GuardFuture<'a> + Send + Sync>;
pub(crate) type AuditSink = Box<dyn Fn(AuditEvent<'_>) + Send + Sync>;

/// Everything that the frontends registered for one port.
#[derive(Default)]
pub(crate) struct PortRoutes {
    pub(crate) router: Router,
    /// The properties of each path, keyed by its pattern.
    pub(crate) resources: HashMap<String, Resource>,
    pub(crate) document: Document,
    pub(crate) guard: Option<Guard>,
    pub(crate) audit_sink: Option<AuditSink>,
}

/// The properties of one path that the server needs before it calls a handler.
#[derive(Default)]
pub(crate) struct Resource {
    /// The `route` label in metrics.
    pub(crate) name: &'static str,
    pub(crate) methods: Vec<Method>,
    /// The operation of each method.
    operations: HashMap<Method, HttpOperation>,
    /// WebSocket subprotocols. The first is the default for clients that request none.
    pub(crate) protocols: Vec<SubProtocol>,
    pub(crate) is_probe: bool,
    pub(crate) is_public: bool,
}

impl Resource {
    /// Returns the operation that handles `method`, if any.
    pub(crate) fn operation(&self, method: &Method) -> Option<&HttpOperation> {
        self.operations.get(if method == Method::HEAD { &Method::GET } else { method })
    }

    /// Returns the supported methods as an `Allow` header value.
    pub(crate) fn allow_header(&self) -> HeaderValue {
        let mut names: Vec<&str> = self.methods.iter().map(Method::as_str).collect();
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

impl PortRoutes {
    /// Removes and returns the finished router.
    pub(crate) fn take_router(&mut self) -> Router {
        let mut router = std::mem::take(&mut self.router);
        for (path, resource) in &self.resources {
            // WebSocket handshakes never reach the router's handlers, but their paths must match.
            if !resource.protocols.is_empty() && !resource.methods.contains(&Method::GET) {
                router = router.route(path, get(async || upgrade::upgrade_required()));
            }
        }
        router
    }
}

/// A builder that adds one frontend's HTTP routes to one port.
///
/// Each method takes a `name`, which becomes the `route` label in metrics. A path has one name: the
/// first that was registered for it.
pub struct Routes<'a> {
    pub(crate) port: &'a mut PortRoutes,
    pub(crate) frontend: &'static str,
    pub(crate) conflict: &'a mut Option<DuplicateRegistration>,
    pub(crate) is_probe: bool,
    pub(crate) is_public: bool,
    pub(crate) alias: Option<&'static str>,
}

impl Routes<'_> {
    /// Serves the routes of `router` and adds them to the port's OpenAPI document.
    ///
    /// # Panics
    /// Panics if the router has a fallback.
    pub fn merge(&mut self, name: &'static str, router: OpenApiRouter) -> &mut Self {
        let (router, mut api) = router.split_for_parts();
        let mut operations = Vec::new();
        for (path, item) in &mut api.paths.paths {
            for (method, operation) in openapi::operations(item) {
                operations.push((method, path.clone(), openapi::summarize(operation, name)));
            }
        }
        self.insert(name, &operations, router).describe(api)
    }

    /// Serves the handlers of one [`routes!`](utoipa_axum::routes) call with `state`. This is a
    /// short form of [`Routes::merge`].
    pub fn add<S: Clone + Send + Sync + 'static>(
        &mut self,
        name: &'static str,
        state: &S,
        (schemas, paths, handlers): UtoipaMethodRouter<S>,
    ) -> &mut Self {
        // Supply the state first, so that axum's router is not compiled for each type of state.
        let handlers = handlers.with_state(state.clone());
        self.merge(name, OpenApiRouter::default().routes((schemas, paths, handlers)))
    }

    /// Serves GET and HEAD requests for a path that is not part of an API, such as a web page. The
    /// path does not appear in the OpenAPI document.
    pub fn page<S: Clone + Send + Sync + 'static, T: 'static>(
        &mut self,
        path: &str,
        name: &'static str,
        state: &S,
        handler: impl Handler<T, S>,
    ) -> &mut Self {
        let router = Router::new().route(path, get(handler).with_state(state.clone()));
        let operation = HttpOperation { id: name.to_owned(), ..HttpOperation::default() };
        self.insert(name, &[(Method::GET, path.to_owned(), operation)], router)
    }

    /// Serves POST requests for a path that only a web page calls. The path does not appear in the
    /// OpenAPI document.
    pub fn page_action<S: Clone + Send + Sync + 'static, T: 'static>(
        &mut self,
        path: &str,
        name: &'static str,
        state: &S,
        handler: impl Handler<T, S>,
    ) -> &mut Self {
        let router = Router::new().route(path, post(handler).with_state(state.clone()));
        let operation = HttpOperation { id: name.to_owned(), ..HttpOperation::default() };
        self.insert(name, &[(Method::POST, path.to_owned(), operation)], router)
    }

    /// Adds tags, security schemes and other components to the port's OpenAPI document.
    pub fn describe(&mut self, api: OpenApi) -> &mut Self {
        if let Err(resource) = self.port.document.merge(api) {
            self.record_conflict(resource);
        }
        self
    }

    /// Registers a WebSocket subprotocol at `path`. The first one registered is the default for
    /// clients that request none.
    pub fn websocket<D: Send + Sync + 'static>(
        &mut self,
        path: &str,
        protocol: &'static str,
        config: websocket::WebSocketConfig,
        state: &Arc<D>,
        accept: impl Fn(&Arc<D>, UpgradeRequest<'_>) -> Result<Box<dyn websocket::Protocol>, Problem>
        + Send
        + Sync
        + 'static,
    ) -> &mut Self {
        let (state, config) = (Arc::clone(state), Arc::new(config));
        let accept: AcceptFn = Arc::new(move |upgrade| accept(&state, upgrade));
        let added = SubProtocol { name: protocol, config, accept };
        for path in self.with_alias(path) {
            let Resource { operations, protocols, .. } = self.resource(&path, "websocket");
            let handshake = HttpOperation { id: "websocket".to_owned(), ..Default::default() };
            operations.entry(Method::GET).or_insert(handshake);
            if protocols.iter().any(|existing| existing.name == protocol) {
                self.record_conflict(format!("the WebSocket sub-protocol `{protocol}` of {path}"));
            } else {
                protocols.push(added.clone());
            }
        }
        self
    }

    /// Also serves the routes registered after this call under `prefix`. These copies do not appear
    /// in the OpenAPI document.
    pub fn alias(&mut self, prefix: &'static str) -> &mut Self {
        self.alias = Some(prefix);
        self
    }

    /// Marks the routes registered after this call as health probes. These routes are served even
    /// when the connection limit is reached, and their responses have no CORS headers.
    pub(crate) fn probes(&mut self) -> &mut Self {
        self.is_probe = true;
        self
    }

    /// Marks the routes registered after this call as public. Requests to public routes skip the
    /// port's guard.
    pub fn public(&mut self) -> &mut Self {
        self.is_public = true;
        self
    }

    /// Sets the guard that authorizes every request on this port, except for [public](Self::public)
    /// routes. The guard gets no operation if the path does not exist.
    pub fn guard<D: Send + Sync + 'static>(
        &mut self,
        state: &Arc<D>,
        check: impl for<'a> Fn(Arc<D>, &'a mut Parts, Option<&'a HttpOperation>) -> GuardFuture<'a>
        + Send
        + Sync
        + 'static,
    ) -> &mut Self {
        let state = Arc::clone(state);
        let guard: Guard =
            Box::new(move |parts, operation| check(Arc::clone(&state), parts, operation));
        if self.port.guard.replace(guard).is_some() {
            self.record_conflict("the port's authentication guard".to_owned());
        }
        self
    }

    /// Calls `record` at the end of every request on this port, regardless of which frontend
    /// handles it.
    pub fn audit<D: Send + Sync + 'static>(
        &mut self,
        state: &Arc<D>,
        record: impl Fn(&D, AuditEvent<'_>) + Send + Sync + 'static,
    ) -> &mut Self {
        let state = Arc::clone(state);
        let sink: AuditSink = Box::new(move |event| record(&state, event));
        if self.port.audit_sink.replace(sink).is_some() {
            self.record_conflict("the port's audit sink".to_owned());
        }
        self
    }

    /// Merges `router`, which serves `operations`, into the port's router.
    fn insert(
        &mut self,
        name: &'static str,
        operations: &[(Method, String, HttpOperation)],
        mut router: Router,
    ) -> &mut Self {
        for (method, path, operation) in operations {
            for path in self.with_alias(path) {
                let resource = self.resource(&path, name);
                // axum would panic on the duplicate, without naming the frontend.
                if resource.methods.contains(method) {
                    self.record_conflict(format!("{method} {path}"));
                    return self;
                }
                resource.methods.push(method.clone());
                resource.operations.insert(method.clone(), operation.clone());
            }
        }
        if let Some(prefix) = self.alias {
            router = router.clone().nest(prefix, router);
        }
        self.port.router = std::mem::take(&mut self.port.router).merge(router);
        self
    }

    fn with_alias(&self, path: &str) -> Vec<String> {
        [""].into_iter().chain(self.alias).map(|prefix| format!("{prefix}{path}")).collect()
    }

    fn resource(&mut self, path: &str, name: &'static str) -> &mut Resource {
        let resource = self.port.resources.entry(path.to_owned());
        let resource = resource.or_insert_with(|| Resource { name, ..Resource::default() });
        resource.is_probe |= self.is_probe;
        resource.is_public |= self.is_public;
        resource
    }

    fn record_conflict(&mut self, resource: String) {
        self.conflict.get_or_insert(DuplicateRegistration { resource, frontend: self.frontend });
    }
}
