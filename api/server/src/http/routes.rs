//! The HTTP routes of a port, as doors declare them.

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

/// Two doors want to answer the same.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{resource} is declared by `{frontend}` and was declared before: each thing has one door")]
pub struct DuplicateRegistration {
    /// What, in words.
    pub resource: String,
    /// Who came second.
    pub frontend: &'static str,
}

/// What answers a call: an `async fn(&D, &mut Call) -> Result<Answer, Problem>`.
pub trait RouteHandler<'a, D: 'a>: Send + Sync {
    /// What it answers.
    type ResponseFuture: Future<Output = Result<HttpResponse, Problem>> + Send + 'a;

    /// Answers.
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

/// The HTTP routes of one port, as one door adds to them.
pub struct Routes<'a> {
    pub(crate) router: &'a mut Router,
    pub(crate) frontend: &'static str,
    pub(crate) conflict: &'a mut Option<DuplicateRegistration>,
    /// The budget that these routes are charged to.
    pub(crate) cpu: CpuBudget,
    /// See [`Routes::probes`].
    pub(crate) is_probe: bool,
    /// See [`Routes::public`].
    pub(crate) is_public: bool,
}

impl Routes<'_> {
    /// Answers GET (and HEAD) of a path. `{name}` in it stands for one part: see [`RequestContext::path_param`]. `name`
    /// is the route's in metrics.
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

    /// Answers POST of a path; otherwise as [`Routes::get`].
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

    /// Answers a method of a path; otherwise as [`Routes::get`].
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
                    // Boxed, so that routes without a limit do not reserve memory for it.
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

    /// Speaks a sub-protocol of WebSocket at a path. The first one that is declared there is spoken with
    /// clients who name none.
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

    /// Has the routes that follow answered also when there are too many connections, and to no pages of others:
    /// they are for those who watch the node.
    pub(crate) fn probes(&mut self) -> &mut Self {
        self.is_probe = true;
        self
    }

    /// Has the routes that follow answered without asking the port's guard.
    pub fn public(&mut self) -> &mut Self {
        self.is_public = true;
        self
    }

    /// Checks everybody who asks at this port, whatever they ask for but what is [for
    /// everybody](Self::public).
    pub fn guard<D: Send + Sync + 'static>(
        &mut self,
        state: &Arc<D>,
        check: impl Fn(&D, &Parts) -> Result<(), Problem> + Send + Sync + 'static,
    ) -> &mut Self {
        let state = Arc::clone(state);
        let previous = self.router.guard.replace(Box::new(move |parts| check(&state, parts)));
        self.check_conflict(previous.is_none(), "the guard of a port".to_owned())
    }

    /// Tells `hear` of each change that is asked for at this port, by whichever door it is made.
    pub fn audit<D: Send + Sync + 'static>(
        &mut self,
        state: &Arc<D>,
        record: impl Fn(&D, AuditEvent) + Send + Sync + 'static,
    ) -> &mut Self {
        let state = Arc::clone(state);
        let previous = self.router.audit_sink.replace(Box::new(move |event| record(&state, event)));
        self.check_conflict(previous.is_none(), "the audit of a port".to_owned())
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
