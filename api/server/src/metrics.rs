//! The names of this crate's metrics, all in one place, and how those of a process begin.

use std::sync::LazyLock;

use metrics::{Gauge, Label, Unit, counter, gauge, histogram};

/// Open client connections, WebSockets included.
pub const CONNECTIONS: &str = "heliograph_server_connections";
/// Connections refused because the node is full.
pub const CONNECTIONS_REJECTED: &str = "heliograph_server_connections_rejected_total";
/// Failed `accept` calls (mostly: no file descriptors left).
pub const ACCEPT_ERRORS: &str = "heliograph_server_accept_errors_total";
/// TLS handshakes that failed or took too long.
pub const TLS_FAILURES: &str = "heliograph_server_tls_handshake_failures_total";
/// Connection tasks that panicked; each is a defect.
pub const PANICS: &str = "heliograph_server_panics_total";
/// Requests by `route` and `status`.
pub const REQUESTS: &str = "heliograph_server_requests_total";
/// Time to answer a request, by `route`.
pub const REQUEST_DURATION: &str = "heliograph_server_request_duration_seconds";
/// Requests and frames over a device's rate.
pub const RATE_LIMITED: &str = "heliograph_server_rate_limited_total";
/// Times that a task or request was delayed by its frontend's CPU limit, by `frontend`.
pub const THROTTLED: &str = "heliograph_server_cpu_throttled_total";

/// Bytes that clients hold: unfinished requests, messages on their way, what slow readers have not taken.
pub const MEMORY_BYTES: &str = "heliograph_server_client_memory_bytes";
/// Requests, messages and pushes refused because clients hold too much.
pub const MEMORY_REJECTIONS: &str = "heliograph_server_client_memory_rejections_total";

/// What this crate measures.
pub const METRICS: MetricSet = MetricSet {
    counters: &[
        (CONNECTIONS_REJECTED, "Connections refused because the node is full"),
        (ACCEPT_ERRORS, "Failed accepts, mostly for want of file descriptors"),
        (TLS_FAILURES, "TLS handshakes that failed or took too long"),
        (PANICS, "Connection tasks that panicked; each is a defect"),
        (REQUESTS, "Requests, by route and status"),
        (RATE_LIMITED, "Requests and frames over a device's rate"),
        (THROTTLED, "Times that work was delayed by a frontend's CPU limit, by frontend"),
        (MEMORY_REJECTIONS, "What was refused because clients hold too much"),
    ],
    gauges: &[
        (CONNECTIONS, "Open client connections, WebSockets included"),
        (MEMORY_BYTES, "Bytes that clients hold"),
    ],
    histograms: &[(REQUEST_DURATION, "Time to answer a request, by route")],
    labels: &[
        // Each route begins its own.
        (REQUESTS, "route", &["none"]),
        (REQUESTS, "status", &["500", "503"]),
        (REQUEST_DURATION, "route", &["none"]),
        // Each limited frontend registers its own series.
        (THROTTLED, "frontend", &["none"]),
    ],
};

/// Metrics and what they mean.
pub type Descriptions = &'static [(&'static str, &'static str)];
/// Metrics, a label of theirs, and its values that are there from the start.
pub type Labels = &'static [(&'static str, &'static str, &'static [&'static str])];

/// What a crate measures.
#[derive(Clone, Copy, Debug, Default)]
pub struct MetricSet {
    /// Counters.
    pub counters: Descriptions,
    /// Gauges.
    pub gauges: Descriptions,
    /// Histograms.
    pub histograms: Descriptions,
    /// Labels.
    pub labels: Labels,
}

impl MetricSet {
    /// Describes them and begins each: one that appeared with its first event would have no rate then.
    pub fn register(&self) {
        let Self { counters, gauges, histograms, labels } = self;
        for &(name, description) in *counters {
            metrics::describe_counter!(name, unit(name), description);
            for labels in series(name, labels) {
                metrics::counter!(name, labels).increment(0);
            }
        }
        for &(name, description) in *gauges {
            metrics::describe_gauge!(name, unit(name), description);
            for labels in series(name, labels) {
                metrics::gauge!(name, labels).increment(0.0);
            }
        }
        for &(name, description) in *histograms {
            metrics::describe_histogram!(name, unit(name), description);
            for labels in series(name, labels) {
                drop(metrics::histogram!(name, labels));
            }
        }
    }
}

/// The unit, by which each name ends.
fn unit(name: &str) -> Unit {
    match name.trim_end_matches("_total").rsplit('_').next() {
        Some("seconds") => Unit::Seconds,
        Some("bytes") => Unit::Bytes,
        _ => Unit::Count,
    }
}

/// Every combination of the labels of `name`: one without any where it has none.
fn series(name: &str, labels: Labels) -> Vec<Vec<Label>> {
    let matching = labels.iter().filter(|(metric, ..)| *metric == name);
    matching.fold(vec![Vec::new()], |series, &(_, label, values)| {
        let extend = |base: &Vec<Label>| {
            let base = base.clone();
            values.iter().map(move |value| {
                let mut combined = base.clone();
                combined.push(Label::from_static_parts(label, value));
                combined
            })
        };
        series.iter().flat_map(extend).collect()
    })
}

/// A gauge that counts holders: up while it lives.
#[derive(Debug)]
pub struct GaugeGuard(&'static str);

impl GaugeGuard {
    /// Counts one more holder of what `name` measures.
    pub fn new(name: &'static str) -> Self {
        gauge!(name).increment(1.0);
        Self(name)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        gauge!(self.0).decrement(1.0);
    }
}

// Resolved once, at the recorder installed by then.
static CLIENT_MEMORY: LazyLock<Gauge> = LazyLock::new(|| gauge!(MEMORY_BYTES));

/// Clients hold so many bytes more.
pub(crate) fn record_memory_reserved(bytes: usize) {
    CLIENT_MEMORY.increment(bytes as f64);
}

/// Clients hold so many bytes less.
pub(crate) fn record_memory_released(bytes: usize) {
    CLIENT_MEMORY.decrement(bytes as f64);
}

/// A client got no memory.
pub(crate) fn record_memory_rejection() {
    counter!(MEMORY_REJECTIONS).increment(1);
}

pub(crate) fn record_request(route: &'static str, status: u16, seconds: f64) {
    counter!(REQUESTS, "route" => route, "status" => status_label(status)).increment(1);
    histogram!(REQUEST_DURATION, "route" => route).record(seconds);
}

/// A label without an allocation a request, and with few values.
fn status_label(status: u16) -> &'static str {
    match status {
        101 => "101",
        200 => "200",
        202 => "202",
        204 => "204",
        400 => "400",
        401 => "401",
        403 => "403",
        404 => "404",
        405 => "405",
        406 => "406",
        408 => "408",
        409 => "409",
        411 => "411",
        413 => "413",
        415 => "415",
        426 => "426",
        429 => "429",
        431 => "431",
        500 => "500",
        503 => "503",
        _ => "other",
    }
}
