//! Health probes and Prometheus metrics.
//!
//! Both are served on the health port and on the client port. On the client port, metrics are
//! restricted to the monitoring networks.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{Relay, admin::NO_CLIENT_CERTIFICATE};
use http::{HeaderValue, Response, header};
use metrics_exporter_prometheus::PrometheusHandle;

use crate::{
    Frontend, FrontendContext, HttpResponse, Port, Problem, RequestContext, ResponseBody,
    ServerBuilder, Subnet, codes,
    connection::{drain::DrainController, readiness_probers::ProberId},
};

/// The frontend that serves `/livez`, `/readyz` and `/metrics`.
pub struct HealthFrontend {
    metrics: PrometheusHandle,
    monitoring_networks: Vec<Subnet>,
}

impl HealthFrontend {
    /// Creates the frontend. On the client port, only `monitoring_networks` may read the metrics.
    pub fn new(metrics: PrometheusHandle, monitoring_networks: Vec<Subnet>) -> Self {
        Self { metrics, monitoring_networks }
    }
}

impl Frontend for HealthFrontend {
    fn name(&self) -> &'static str {
        "health"
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        let relay = Arc::clone(&context.cluster.relay);
        let Self { metrics, monitoring_networks } = *self;
        let state = Arc::new(HealthState {
            metrics,
            monitoring_networks,
            relay,
            drain: Arc::clone(&context.drain),
        });
        builder
            .routes(Port::Health)
            .probes()
            .get("/livez", "livez", &state, HealthState::livez)
            .get("/readyz", "readyz", &state, HealthState::readyz)
            .get("/metrics", "metrics", &state, HealthState::metrics);
        builder
            .routes(Port::Client)
            .probes()
            .get("/livez", "livez", &state, HealthState::livez)
            .get("/readyz", "readyz", &state, HealthState::public_readyz)
            .get("/metrics", "metrics", &state, HealthState::restricted_metrics);
    }
}

struct HealthState {
    metrics: PrometheusHandle,
    monitoring_networks: Vec<Subnet>,
    relay: Arc<dyn Relay>,
    drain: Arc<DrainController>,
}

impl HealthState {
    async fn livez(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        Ok(text_response("ok\n"))
    }

    async fn readyz(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.report_readiness(ctx.prober_id(), excludes_certificate(ctx))
    }

    /// Serves the readiness probe `/readyz` on the public client port.
    ///
    /// The node tracks regular callers of `/readyz`, and delays its shutdown until they have seen
    /// that it is not ready. On this port, only trusted proxies and monitoring networks are
    /// tracked. Otherwise, any client could delay a restart or fill the table of tracked callers.
    async fn public_readyz(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let is_trusted = ctx.is_from_proxy() || ctx.is_from(&self.monitoring_networks);
        self.report_readiness(ctx.prober_id().filter(|_| is_trusted), excludes_certificate(ctx))
    }

    fn report_readiness(
        &self,
        prober: Option<ProberId>,
        excludes_certificate: bool,
    ) -> Result<HttpResponse, Problem> {
        let reason = match self.drain.is_shutting_down() {
            true => Some("the node is shutting down"),
            false => self.relay.status().not_ready_reason,
        };
        let reason =
            reason.filter(|reason| !(excludes_certificate && *reason == NO_CLIENT_CERTIFICATE));
        if let Some(prober) = prober {
            self.drain.probers.record_probe(prober, reason.is_none());
        }
        match reason {
            None => Ok(text_response("ready\n")),
            Some(reason) => Err(Problem::from(codes::NOT_READY).detail(reason)),
        }
    }

    async fn metrics(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        Ok(text_response(self.metrics.render()))
    }

    async fn restricted_metrics(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        match ctx.is_from(&self.monitoring_networks) {
            true => self.metrics(ctx).await,
            false => Err(codes::ADDRESS_NOT_ALLOWED.into()),
        }
    }
}

/// Returns whether the request is `/readyz?exclude=certificate`.
///
/// A load balancer that also carries ACME challenges must route to nodes that have no certificate
/// yet, or the cluster would never get one.
fn excludes_certificate(ctx: &RequestContext) -> bool {
    let query = ctx.parts.uri.query().unwrap_or_default();
    query.split('&').any(|parameter| parameter == "exclude=certificate")
}

fn text_response(body: impl Into<Bytes>) -> HttpResponse {
    let mut response = Response::new(ResponseBody::from(body.into()));
    let content_type = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}
