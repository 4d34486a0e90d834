//! Health probes and Prometheus metrics.
//!
//! Both are served on the health port and on the client port. On the client port, metrics are
//! restricted to the monitoring networks.

use std::sync::Arc;

use axum::{extract::State, response::IntoResponse};
use heliograph_cluster_api::{Relay, admin::NO_CLIENT_CERTIFICATE};
use http::{header, request::Parts};
use metrics_exporter_prometheus::PrometheusHandle;

use crate::{
    ClientContext, Frontend, FrontendContext, HttpResponse, Port, Problem, ServerBuilder, Subnet,
    codes,
    connection::{drain::DrainController, forwarded, readiness_probers::ProberId},
};

/// Number of `User-Agent` characters that are kept to identify a caller of `/readyz`. This is
/// enough, because such callers send only a name and a version.
const MAX_USER_AGENT_CHARS: usize = 64;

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
            .page("/livez", "livez", &state, livez)
            .page("/readyz", "readyz", &state, readyz)
            .page("/metrics", "metrics", &state, metrics_page);
        builder
            .routes(Port::Client)
            .probes()
            .page("/livez", "livez", &state, livez)
            .page("/readyz", "readyz", &state, public_readyz)
            .page("/metrics", "metrics", &state, restricted_metrics);
    }
}

struct HealthState {
    metrics: PrometheusHandle,
    monitoring_networks: Vec<Subnet>,
    relay: Arc<dyn Relay>,
    drain: Arc<DrainController>,
}

async fn livez() -> HttpResponse {
    text_response("ok\n")
}

async fn readyz(
    State(state): State<Arc<HealthState>>,
    request: Parts,
) -> Result<HttpResponse, Problem> {
    state.report_readiness(Some(prober_id(&request)), excludes_certificate(&request))
}

/// Serves the readiness probe `/readyz` on the public client port.
///
/// The node tracks regular callers of `/readyz`, and delays its shutdown until they have seen that
/// it is not ready. On this port, only trusted proxies, load balancers and monitoring networks are
/// tracked. Otherwise, any client could delay a restart or fill the table of tracked callers.
async fn public_readyz(
    State(state): State<Arc<HealthState>>,
    client: ClientContext,
    request: Parts,
) -> Result<HttpResponse, Problem> {
    let is_trusted = is_from(&request, &client.listener().trusted_proxies)
        || is_from(&request, &client.listener().proxy_protocol.trusted_networks)
        || is_from(&request, &state.monitoring_networks);
    state.report_readiness(is_trusted.then(|| prober_id(&request)), excludes_certificate(&request))
}

async fn metrics_page(State(state): State<Arc<HealthState>>) -> HttpResponse {
    text_response(state.metrics.render())
}

async fn restricted_metrics(
    state: State<Arc<HealthState>>,
    request: Parts,
) -> Result<HttpResponse, Problem> {
    match is_from(&request, &state.monitoring_networks) {
        true => Ok(metrics_page(state).await),
        false => Err(codes::ADDRESS_NOT_ALLOWED.into()),
    }
}

impl HealthState {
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
}

/// Returns `true` if the client's IP address is known and is in one of `networks`.
fn is_from(request: &Parts, networks: &[Subnet]) -> bool {
    let client = ClientContext::of(&request.extensions);
    forwarded::client_ip(&request.headers, client.peer_ip(), client.listener().proxies())
        .is_some_and(|address| Subnet::any_contains(networks, address))
}

/// Returns the peer address and user agent, which together identify a readiness prober.
fn prober_id(request: &Parts) -> ProberId {
    let user_agent = request.headers.get(header::USER_AGENT).and_then(|value| value.to_str().ok());
    let user_agent = user_agent.unwrap_or_default().chars().take(MAX_USER_AGENT_CHARS).collect();
    (ClientContext::of(&request.extensions).peer_ip(), user_agent)
}

/// Returns whether the request is `/readyz?exclude=certificate`.
///
/// A load balancer that also carries ACME challenges must route to nodes that have no certificate
/// yet, or the cluster would never get one.
fn excludes_certificate(request: &Parts) -> bool {
    let query = request.uri.query().unwrap_or_default();
    query.split('&').any(|parameter| parameter == "exclude=certificate")
}

fn text_response(body: impl IntoResponse) -> HttpResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], body).into_response()
}
