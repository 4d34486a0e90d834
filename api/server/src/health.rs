//! How the node does, and what it measures: on a port of its own, and on the clients' port for those who may.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_contracts::{Relay, admin::NO_CLIENT_CERTIFICATE};
use http::{HeaderValue, Response, header};
use metrics_exporter_prometheus::PrometheusHandle;

use crate::{
    Answer, Answers, Call, Content, Door, House, Port, Problem, Subnet, codes,
    departure::Departures, watchers::Who,
};

/// Answers load balancers, orchestrators and Prometheus.
pub struct Health {
    metrics: PrometheusHandle,
    watchers: Vec<Subnet>,
}

impl Health {
    /// Shows `metrics`; on the clients' port to `watchers` alone.
    pub fn new(metrics: PrometheusHandle, watchers: Vec<Subnet>) -> Self {
        Self { metrics, watchers }
    }
}

impl Door for Health {
    fn name(&self) -> &'static str {
        "health"
    }

    fn open(self: Box<Self>, house: &House, answers: &mut Answers<'_>) {
        let relay = Arc::clone(&house.cluster.relay);
        let Self { metrics, watchers } = *self;
        let desk =
            Arc::new(Desk { metrics, watchers, relay, departures: Arc::clone(&house.departures) });
        answers
            .on(Port::Health)
            .for_watchers()
            .get("/livez", "livez", &desk, Desk::live)
            .get("/readyz", "readyz", &desk, Desk::ready)
            .get("/metrics", "metrics", &desk, Desk::metrics);
        answers
            .on(Port::Clients)
            .for_watchers()
            .get("/livez", "livez", &desk, Desk::live)
            .get("/readyz", "readyz", &desk, Desk::ready_for_anybody)
            .get("/metrics", "metrics", &desk, Desk::metrics_for_watchers);
    }
}

struct Desk {
    metrics: PrometheusHandle,
    watchers: Vec<Subnet>,
    relay: Arc<dyn Relay>,
    departures: Arc<Departures>,
}

impl Desk {
    async fn live(&self, _: &mut Call) -> Result<Answer, Problem> {
        Ok(text("ok\n"))
    }

    async fn ready(&self, call: &mut Call) -> Result<Answer, Problem> {
        self.tell(call.asker(), excludes_certificate(call))
    }

    /// Strangers are told, and not remembered: they would hold up a restart, and take the places of proxies.
    async fn ready_for_anybody(&self, call: &mut Call) -> Result<Answer, Problem> {
        let is_proxy = call.is_from_proxy() || call.is_from(&self.watchers);
        self.tell(call.asker().filter(|_| is_proxy), excludes_certificate(call))
    }

    fn tell(&self, who: Option<Who>, excludes_certificate: bool) -> Result<Answer, Problem> {
        let reason = match self.departures.is_stopping() {
            true => Some("the node is shutting down"),
            false => self.relay.status().not_ready,
        };
        let reason =
            reason.filter(|reason| !(excludes_certificate && *reason == NO_CLIENT_CERTIFICATE));
        if let Some(who) = who {
            self.departures.watchers.answered(who, reason.is_none());
        }
        match reason {
            None => Ok(text("ready\n")),
            Some(reason) => Err(Problem::from(codes::NOT_READY).detail(reason)),
        }
    }

    async fn metrics(&self, _: &mut Call) -> Result<Answer, Problem> {
        Ok(text(self.metrics.render()))
    }

    async fn metrics_for_watchers(&self, call: &mut Call) -> Result<Answer, Problem> {
        match call.is_from(&self.watchers) {
            true => self.metrics(call).await,
            false => Err(codes::FOR_WATCHERS.into()),
        }
    }
}

/// Returns whether the request is `/readyz?exclude=certificate`.
///
/// A load balancer that also carries ACME challenges must route to nodes that have no certificate
/// yet, or the cluster would never get one.
fn excludes_certificate(call: &Call) -> bool {
    let query = call.parts.uri.query().unwrap_or_default();
    query.split('&').any(|parameter| parameter == "exclude=certificate")
}

fn text(body: impl Into<Bytes>) -> Answer {
    let mut response = Response::new(Content::from(body.into()));
    let plain = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    response
}
