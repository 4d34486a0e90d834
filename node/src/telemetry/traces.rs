//! Exports message traces to an OpenTelemetry collector over OTLP/HTTP.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use heliograph_cluster::Tracer;
use heliograph_cluster_api::{AttributeValue, Span, TraceSink, TraceStage};
use heliograph_egress::{Dependency, EgressClient, EgressPolicy, RequestLimits};
use heliograph_tasks::Supervisor;
use http_body_util::Full;
use hyper::{Request, Response};
use opentelemetry::{
    InstrumentationScope, KeyValue, SpanId, TraceFlags, TraceId,
    trace::{SpanContext, SpanKind, Status, TraceState},
};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::{
    Resource,
    trace::{IdGenerator as _, RandomIdGenerator, SpanData, SpanExporter as _},
};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::{config::TracesSection, telemetry::metrics};

/// The `tracing` target for the debug log line that is written for each span of a message trace.
const LOG_TARGET: &str = "heliograph::traces";
/// Maximum number of trace spans that wait to be exported, about 10 MB in total. Further spans are
/// dropped, and a metric counts them.
const MAX_QUEUED_SPANS: usize = 16 * 1024;
/// Maximum number of spans in one export request.
const MAX_BATCH_SPANS: usize = 512;
/// Maximum time that the trace exporter waits for more spans after it has received the first span
/// of a batch.
const BATCH_DELAY: Duration = Duration::from_secs(1);
const REQUEST_LIMITS: RequestLimits =
    RequestLimits { timeout: Duration::from_secs(10), max_body_bytes: 64 * 1024 };

/// Starts the trace exporter. Returns `None` if no collector is configured.
///
/// After `shutdown` is canceled, the task exports the remaining spans and exits. The returned
/// supervisor waits for that. If the task panics, all further spans are counted as dropped.
pub(crate) fn spawn_exporter(
    config: &TracesSection,
    node: u16,
    shutdown: CancellationToken,
) -> Result<Option<(Tracer, Supervisor)>, opentelemetry_otlp::ExporterBuildError> {
    let Some(collector) = &config.collector_url else { return Ok(None) };
    let url = format!("{}/v1/traces", collector.trim_end_matches('/'));
    let client = OtlpHttpClient(EgressClient::new(Dependency::Traces, EgressPolicy::allow_all()));
    let exporter = SpanExporter::builder().with_http().with_http_client(client);
    let mut exporter = exporter.with_endpoint(url).build()?;
    let resource = Resource::builder_empty().with_attributes([
        KeyValue::new("service.name", "heliograph"),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("service.instance.id", node.to_string()),
    ]);
    exporter.set_resource(&resource.build());
    let (queue, spans) = mpsc::channel(MAX_QUEUED_SPANS);
    let task = Supervisor::default();
    task.spawn("trace-exporter", run_exporter(exporter, spans, shutdown));
    Ok(Some((Tracer::new(config.sample_ratio, Arc::new(OtlpSink { node, queue })), task)))
}

struct OtlpSink {
    node: u16,
    queue: mpsc::Sender<SpanData>,
}

impl TraceSink for OtlpSink {
    fn record(&self, span: Span) {
        let trace = TraceId::from_bytes(span.trace_id.to_be_bytes());
        tracing::debug!(
            target: LOG_TARGET,
            trace_id = %trace,
            span = span.stage.name(),
            took_ms = span.duration.as_secs_f64() * 1e3,
            attributes = ?span.attributes,
            "recorded message span"
        );
        if self.queue.try_send(to_span_data(trace, self.node, span)).is_err() {
            ::metrics::counter!(metrics::SPANS_DROPPED_TOTAL).increment(1);
        }
    }
}

/// Converts one span of a message's trace to the OpenTelemetry format.
///
/// The span in which the cluster accepted the message is the parent of all other spans in the
/// trace. The id of that parent span is derived from the trace id, so every node can compute it.
fn to_span_data(trace: TraceId, node: u16, span: Span) -> SpanData {
    let mut root_id = [0; 8];
    root_id.copy_from_slice(&trace.to_bytes()[8..]);
    let (root_id, no_parent) = (SpanId::from_bytes(root_id), SpanId::INVALID);
    let is_failed = span.attributes.iter().any(|(name, _)| *name == "error");
    let (id, parent) = match span.stage {
        // A trace must have only one root span. A failed attempt to accept the message may be
        // retried, so only the successful attempt becomes the root.
        TraceStage::Accept if !is_failed => (root_id, no_parent),
        _ => (RandomIdGenerator::default().new_span_id(), root_id),
    };
    let attributes = span.attributes.into_iter().map(|(name, value)| {
        let name = format!("heliograph.{name}");
        match value {
            AttributeValue::Number(number) => {
                KeyValue::new(name, i64::try_from(number).unwrap_or(i64::MAX))
            }
            AttributeValue::Text(text) => KeyValue::new(name, text),
        }
    });
    let node = KeyValue::new("heliograph.node", i64::from(node));
    #[expect(clippy::disallowed_methods, reason = "trace collectors need wall-clock timestamps")]
    let end_time = std::time::SystemTime::now() - span.ended_ago;
    SpanData {
        span_context: SpanContext::new(trace, id, TraceFlags::SAMPLED, false, TraceState::NONE),
        parent_span_id: parent,
        parent_span_is_remote: parent != no_parent,
        span_kind: match span.stage {
            TraceStage::Accept | TraceStage::Duplicate => SpanKind::Server,
            _ => SpanKind::Internal,
        },
        name: span.stage.name().into(),
        start_time: end_time - span.duration,
        end_time,
        attributes: std::iter::once(node).chain(attributes).collect(),
        dropped_attributes_count: 0,
        events: Default::default(),
        links: Default::default(),
        status: if is_failed { Status::error("") } else { Status::Unset },
        instrumentation_scope: InstrumentationScope::builder("heliograph").build(),
    }
}

/// Exports spans in batches. A batch that fails to export is dropped without a retry.
async fn run_exporter(
    exporter: SpanExporter,
    mut spans: mpsc::Receiver<SpanData>,
    shutdown: CancellationToken,
) {
    let mut batch = Vec::with_capacity(MAX_BATCH_SPANS);
    loop {
        collect_batch(&mut spans, &mut batch, &shutdown).await;
        if batch.is_empty() {
            return;
        }
        let count = batch.len() as u64;
        // The HTTP client logs the cause of a failure.
        if exporter.export(std::mem::take(&mut batch)).await.is_err() {
            ::metrics::counter!(metrics::SPANS_DROPPED_TOTAL).increment(count);
            if shutdown.is_cancelled() {
                return;
            }
        }
    }
}

/// Waits for the first trace span, and then adds further spans to `batch` until it is full or
/// `BATCH_DELAY` has passed. During shutdown, adds only the spans that are already queued.
async fn collect_batch(
    spans: &mut mpsc::Receiver<SpanData>,
    batch: &mut Vec<SpanData>,
    shutdown: &CancellationToken,
) {
    let fill = async {
        spans.recv_many(batch, MAX_BATCH_SPANS).await;
        let deadline = Instant::now() + BATCH_DELAY;
        while batch.len() < MAX_BATCH_SPANS {
            let remaining = MAX_BATCH_SPANS - batch.len();
            match timeout_at(deadline, spans.recv_many(batch, remaining)).await {
                Ok(count) if count > 0 => {}
                _ => return,
            }
        }
    };
    tokio::select! {
        biased; // If the node is shutting down, stop waiting for more trace spans to fill the batch.
        () = shutdown.cancelled() => {}
        () = fill => return,
    }
    while let Some(span) = spans.try_recv().ok().filter(|_| batch.len() < MAX_BATCH_SPANS) {
        batch.push(span);
    }
}

/// Adapter that lets the OTLP exporter use the node's HTTP client.
#[derive(Debug)]
struct OtlpHttpClient(EgressClient);

#[async_trait]
impl HttpClient for OtlpHttpClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        Ok(self.0.send(request.map(Full::new), REQUEST_LIMITS).await?)
    }
}
