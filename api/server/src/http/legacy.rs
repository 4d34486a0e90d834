//! Adapter for handlers that do not use axum's extractors yet.
#![allow(missing_docs, reason = "the adapter is about to be removed")]

use std::{borrow::Cow, sync::Arc};

use axum::{
    RequestPartsExt as _,
    body::Body,
    extract::{RawPathParams, Request},
    routing::on,
};
use bytes::Bytes;
use heliograph_cluster_api::{
    ApiKey,
    entities::{Entities, IdempotencyKey},
};
use http::{HeaderMap, Method, request::Parts};
use serde::de::DeserializeOwned;

use crate::{
    ClientAddr, ClientContext, HttpResponse, IdempotencyHeader, MemoryBudget, MemoryReservation,
    Origin, Problem, RequestBody, Routes, Throttle, bearer_token, codes, preferred_language,
};

pub trait RouteHandler<'a, D: 'a>: Send + Sync {
    type ResponseFuture: Future<Output = Result<HttpResponse, Problem>> + Send + 'a;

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

impl Routes<'_> {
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
        let (state, handler) = (Arc::clone(state), Arc::new(handler));
        let handler = move |request: Request| -> futures_util::future::BoxFuture<'static, _> {
            Box::pin(async move {
                let (mut parts, body) = request.into_parts();
                let params = parts.extract::<RawPathParams>().await.ok();
                let client = ClientContext::of(&parts.extensions).clone();
                let mut ctx = RequestContext {
                    parts,
                    response_headers: HeaderMap::new(),
                    params,
                    body: body.into(),
                    client,
                };
                let result = RouteHandler::call(&*handler, &*state, &mut ctx).await;
                ctx.client.response_headers().extend(ctx.response_headers);
                result
            })
        };
        let filter = method.clone().try_into().expect("the method is a standard method");
        self.insert_one(method, path, name, on(filter, handler))
    }
}

pub struct RequestContext {
    pub parts: Parts,
    pub response_headers: HeaderMap,
    pub client: ClientContext,
    params: Option<RawPathParams>,
    body: parking_lot::Mutex<Body>,
}

impl RequestContext {
    pub fn path_param(&self, name: &str) -> Option<&str> {
        self.params.iter().flatten().find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    pub fn query_param(&self, name: &str) -> Option<Cow<'_, str>> {
        let query = self.parts.uri.query().unwrap_or_default();
        let mut params = form_urlencoded::parse(query.as_bytes());
        params.find(|(key, _)| key == name).map(|(_, value)| value)
    }

    pub fn preferred_language<'a>(&self, supported: &[&'a str]) -> &'a str {
        preferred_language(&self.parts, supported)
    }

    pub fn bearer_token(&self) -> Result<ApiKey, Problem> {
        bearer_token(&self.parts.headers)
    }

    pub fn idempotency_key(
        &self,
        principal: &str,
        entities: &Entities,
    ) -> Result<IdempotencyKey, Problem> {
        IdempotencyHeader::parse(&self.parts)?.key(principal, entities)
    }

    pub fn origin(&self) -> Origin {
        self.client.origin().clone()
    }

    pub fn client_addr(&self) -> Option<ClientAddr> {
        Some(self.client.addr())
    }

    pub fn record_rejection(&self) {
        self.client.record_rejection();
    }

    pub fn eviction_requested(&self) -> impl Future<Output = ()> + Send {
        self.client.eviction_requested()
    }

    pub fn budget(&self) -> &MemoryBudget {
        self.client.budget()
    }

    pub fn reserve_memory(&self, bytes: usize) -> Result<MemoryReservation, Problem> {
        self.client.reserve_memory(bytes)
    }

    pub fn throttle(&mut self, throttle: Arc<dyn Throttle>) {
        self.client.set_throttle(throttle);
    }

    pub fn has_body(&self) -> bool {
        crate::has_body(&self.parts.headers)
    }

    pub fn max_body_bytes(&self) -> usize {
        self.client.max_body_bytes()
    }

    pub fn check_content_length(&self, max_bytes: usize) -> Result<(), Problem> {
        crate::check_content_length(&self.parts.headers, max_bytes)
    }

    fn take_body(&mut self) -> RequestBody {
        Request::from_parts(self.parts.clone(), std::mem::take(self.body.get_mut())).into()
    }

    pub async fn body(&mut self, max_bytes: usize) -> Result<Bytes, Problem> {
        self.take_body().bytes(max_bytes).await
    }

    pub async fn body_or_empty(&mut self, max_bytes: usize) -> Result<Bytes, Problem> {
        self.take_body().bytes_or_empty(max_bytes).await
    }

    pub async fn buffer_body(&mut self) -> Result<(), Problem> {
        *self.body.get_mut() = self.body_or_empty(self.max_body_bytes()).await?.into();
        Ok(())
    }

    pub async fn json<T: DeserializeOwned>(&mut self, hint: &'static str) -> Result<T, Problem> {
        self.take_body().json().await.map_err(|problem| match problem.code() == codes::BAD_JSON {
            true => problem.detail(hint),
            false => problem,
        })
    }
}
