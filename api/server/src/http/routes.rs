//! The builder with which frontends register HTTP routes.

use std::{future::Future, sync::Arc};

use futures_util::future::BoxFuture;
use heliograph_websocket as websocket;
use http::{Method, request::Parts};

use crate::{
    CpuBudget, HttpResponse, Problem, RequestContext,
    http::{
        router::{AuditEvent, Resource, Router},
        upgrade::{AcceptFn, SubProtocol, UpgradeRequest},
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

/// A route handler of the form `async fn(&D, &mut RequestContext) -> Result<HttpResponse,
/// Problem>`.
pub trait RouteHandler<'a, D: 'a>: Send + Sync {
    /// The future that the handler returns.
    type ResponseFuture: Future<Output = Result<HttpResponse, Problem>> + Send + 'a;

    /// Handles one request.
    fn call(&self, state: &'a D, ctx: &'a mut RequestContext) -> Self::ResponseFuture;
}

impl<'a, D: 'a, F, A> RouteHandler<'a, D> for F
where
    F: Fn(&'a D, &'a mut RequestContext) -> A + Send + Sync,
    A: Future<Output = Result<HttpResponse, Problem>> + Send + 'a,
{
    type ResponseFuture = A;

    fn call(&self, state: &'a D, ctx: &'a mut RequestContext) -> A {
        self(state, ctx)
    }
}

/// A builder that adds one frontend's HTTP routes to one port.
pub struct Routes<'a> {
    pub(crate) router: &'a mut Router,
    pub(crate) frontend: &'static str,
    pub(crate) conflict: &'a mut Option<DuplicateRegistration>,
    /// The CPU budget that these routes are charged to.
    pub(crate) cpu: CpuBudget,
    /// Whether the routes registered from now on are health probes. Set by [`Routes::probes`].
    pub(crate) is_probe: bool,
    /// Whether the routes registered from now on skip the port's authorization check. Set by
    /// [`Routes::public`].
    pub(crate) is_public: bool,
}

impl Routes<'_> {
    /// Registers a handler for GET and HEAD requests to `path`.
    ///
    /// A `{param}` placeholder matches one path segment, which [`RequestContext::path_param`]
    /// returns. `name` is the route's label in metrics.
    pub fn get<D, H>(
        &mut self,
        path: &str,
        name: &'static str,
        state: &Arc<D>,
        handler: H,
    ) -> &mut Self
    where
        D: Send + Sync + 'static,
        H: for<'a> RouteHandler<'a, D> + 'static,
    {
        self.route(Method::GET, path, name, state, handler)
    }

    /// Registers a handler for POST requests to `path`. The parameters are the same as for
    /// [`Routes::get`].
    pub fn post<D, H>(
        &mut self,
        path: &str,
        name: &'static str,
        state: &Arc<D>,
        handler: H,
    ) -> &mut Self
    where
        D: Send + Sync + 'static,
        H: for<'a> RouteHandler<'a, D> + 'static,
    {
        self.route(Method::POST, path, name, state, handler)
    }

    /// Registers a handler for `method` requests to `path`. The other parameters are the same as
    /// for [`Routes::get`].
    pub fn route<D, H>(
        &mut self,
        method: Method,
        path: &str,
        name: &'static str,
        state: &Arc<D>,
        handler: H,
    ) -> &mut Self
    where
        D: Send + Sync + 'static,
        H: for<'a> RouteHandler<'a, D> + 'static,
    {
        let (state, handler, cpu) = (Arc::clone(state), Arc::new(handler), self.cpu.clone());
        let handler = move |mut ctx: RequestContext| -> BoxFuture<'static, _> {
            let (state, handler, cpu) = (Arc::clone(&state), Arc::clone(&handler), cpu.clone());
            Box::pin(async move {
                let mut result = if cpu.is_limited() {
                    // Box the CPU-limited future. Otherwise it would also enlarge the futures of
                    // routes that have no CPU limit.
                    Box::pin(cpu.limit_request(ctx.client_addr(), handler.call(&state, &mut ctx)))
                        .await
                } else {
                    handler.call(&state, &mut ctx).await
                };
                if let Some(throttle) = ctx.throttle.take() {
                    result = result.map(|response| response.map(|body| body.throttled(throttle)));
                }
                (result, ctx.response_headers)
            })
        };
        let description = format!("{method} {path}");
        let is_new =
            self.resource(path, name).is_some_and(|resource| resource.add_method(method, handler));
        self.check_conflict(is_new, description)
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
        let state = Arc::clone(state);
        let accept: AcceptFn = Box::new(move |upgrade| accept(&state, upgrade));
        let cpu = self.cpu.clone();
        let protocol = SubProtocol { name: protocol, config: Arc::new(config), accept, cpu };
        let description = format!("the WebSocket sub-protocol `{}` of {path}", protocol.name);
        let resource = self.resource(path, "websocket");
        let is_new = resource.is_some_and(|resource| resource.add_protocol(protocol));
        self.check_conflict(is_new, description)
    }

    /// Marks the routes registered after this call as health probes. These routes are served even
    /// when the connection limit is reached, and their responses have no CORS headers.
    pub(crate) fn probes(&mut self) -> &mut Self {
        self.is_probe = true;
        self
    }

    /// Marks the routes registered after this call as public. Requests to public routes skip the
    /// port's authorization check.
    pub fn public(&mut self) -> &mut Self {
        self.is_public = true;
        self
    }

    /// Sets the guard that authorizes every request on this port, except for [public](Self::public)
    /// routes.
    pub fn guard<D: Send + Sync + 'static>(
        &mut self,
        state: &Arc<D>,
        check: impl Fn(&D, &Parts) -> Result<(), Problem> + Send + Sync + 'static,
    ) -> &mut Self {
        let state = Arc::clone(state);
        let previous = self.router.guard.replace(Box::new(move |parts| check(&state, parts)));
        self.check_conflict(previous.is_none(), "the port's authentication guard".to_owned())
    }

    /// Calls `record` for every state-changing request on this port, regardless of which frontend
    /// handles it.
    pub fn audit<D: Send + Sync + 'static>(
        &mut self,
        state: &Arc<D>,
        record: impl Fn(&D, AuditEvent) + Send + Sync + 'static,
    ) -> &mut Self {
        let state = Arc::clone(state);
        let previous = self.router.audit_sink.replace(Box::new(move |event| record(&state, event)));
        self.check_conflict(previous.is_none(), "the port's audit sink".to_owned())
    }

    fn resource(&mut self, path: &str, name: &'static str) -> Option<&mut Resource> {
        let resource = self.router.resource_mut(path, name)?;
        resource.is_probe |= self.is_probe;
        resource.is_public |= self.is_public;
        Some(resource)
    }

    fn check_conflict(&mut self, is_new: bool, resource: String) -> &mut Self {
        if !is_new {
            self.conflict
                .get_or_insert(DuplicateRegistration { resource, frontend: self.frontend });
        }
        self
    }
}
