//! Checks that run before a handler: request headers, API key and per-device rate limit.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{Cluster, Env, Principal, Relay, model::DeviceId};
use heliograph_server::{Problem, RateLimitStatus, RateLimiter, RequestContext};
use http::Method;
use tokio::time::Instant;

use crate::{
    bandwidth::DeviceBandwidth, config::MosaConfig, timeout::RequestTimeout, wire::headers,
};

/// Authenticates requests and enforces the per-device request rate.
pub(crate) struct Authorizer {
    relay: Arc<dyn Relay>,
    env: Env,
    timeout: RequestTimeout,
    request_limiter: RateLimiter<DeviceId>,
    bandwidth: Arc<DeviceBandwidth>,
}

impl Authorizer {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaConfig,
        bandwidth: &Arc<DeviceBandwidth>,
    ) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            env: cluster.env.clone(),
            timeout: RequestTimeout(config.request_timeout),
            request_limiter: RateLimiter::new(),
            bandwidth: Arc::clone(bandwidth),
        }
    }

    /// Validates the `Accept`, `Content-Type` and timestamp headers, and checks that the body is at
    /// most `max_bytes` long. Returns the timestamp as the client sent it.
    pub(crate) fn check_headers<'a>(
        &self,
        ctx: &'a RequestContext,
        max_bytes: usize,
    ) -> Result<&'a str, Problem> {
        let request_headers = &ctx.parts.headers;
        headers::check_accept(request_headers)?;
        ctx.check_content_length(max_bytes)?;
        if ctx.parts.method != Method::GET && ctx.has_body() {
            headers::check_content_type(request_headers)?;
        }
        headers::check_timestamp(
            request_headers,
            self.env.clock.wall_ms(),
            self.relay.client_policy().max_timestamp_skew,
        )
    }

    /// Validates the headers and the API key, and counts the request against the device's rate
    /// limit.
    pub(crate) async fn authorize(&self, ctx: &mut RequestContext) -> Result<Principal, Problem> {
        self.check_headers(ctx, ctx.max_body_bytes())?;
        self.authenticate(ctx).await
    }

    /// Authorizes a request that has a body, and returns the caller and the body.
    pub(crate) async fn authorize_body(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<(Principal, Bytes), Problem> {
        self.authorize(ctx).await?;
        self.read_body(ctx, ctx.max_body_bytes()).await
    }

    /// Reads the body of an authorized request, then checks the API key again.
    ///
    /// The client decides how long the body takes, so the key may have been revoked since the
    /// headers arrived. Every route that requires an API key must read its body here.
    pub(crate) async fn read_body(
        &self,
        ctx: &mut RequestContext,
        max_bytes: usize,
    ) -> Result<(Principal, Bytes), Problem> {
        let body = ctx.body(max_bytes).await?;
        let principal =
            self.relay.authenticate(&ctx.bearer_token()?, self.timeout.deadline()).await?;
        Ok((principal, body))
    }

    /// Validates only the API key, and counts the request against the device's rate limit.
    pub(crate) async fn authenticate(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<Principal, Problem> {
        let principal =
            self.relay.authenticate(&ctx.bearer_token()?, self.timeout.deadline()).await?;
        let rate_limit = self.consume_rate_limit(&principal.device);
        rate_limit.write_headers(&mut ctx.response_headers);
        rate_limit.check()?;
        self.bandwidth.apply_throttle(ctx, &principal.device);
        Ok(principal)
    }

    /// Counts one request against the device's rate limit.
    pub(crate) fn consume_rate_limit(&self, device: &DeviceId) -> RateLimitStatus {
        self.request_limiter.acquire(device, self.relay.client_policy().into(), Instant::now())
    }
}
