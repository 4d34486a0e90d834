//! Names, descriptions and cached handles of the transport's metrics.

use metrics::{Counter, Gauge, Histogram};

use crate::{
    close_code::CloseCode,
    network::{CallError, Lane},
};

const CALL_DURATION: &str = "heliograph_transport_call_duration_seconds";
const CALLS: &str = "heliograph_transport_calls_total";
const NOTIFICATIONS_DROPPED: &str = "heliograph_transport_notices_dropped_total";
const SERVED_CALLS: &str = "heliograph_transport_served_calls";
const HANDLER_PANICS: &str = "heliograph_transport_handler_panics_total";
const LANE_QUEUE_FRAMES: &str = "heliograph_transport_lane_queue_frames";
const SENT_BYTES: &str = "heliograph_transport_sent_bytes_total";
const RECEIVED_BYTES: &str = "heliograph_transport_received_bytes_total";
const CONNECTED_PEERS: &str = "heliograph_transport_connected_peers";
const CONNECTS: &str = "heliograph_transport_connects_total";
const DIALS_FAILED: &str = "heliograph_transport_dials_failed_total";
const REJECTED_HANDSHAKES: &str = "heliograph_transport_rejected_handshakes_total";
const VIOLATIONS: &str = "heliograph_transport_protocol_violations_total";
const TRIPWIRES_BROKEN: &str = "heliograph_transport_tripwires_broken_total";

/// Names and help texts of the counters.
pub const COUNTERS: &[(&str, &str)] = &[
    (CALLS, "Calls to peers, by outcome"),
    (
        NOTIFICATIONS_DROPPED,
        "One-way notifications to peers that were dropped because they could not be added to \
         the send queue",
    ),
    (
        HANDLER_PANICS,
        "Panics while handling a request or notification from a peer; any panic is a bug",
    ),
    (
        SENT_BYTES,
        "Frame bytes sent to peers over QUIC, by lane (type of stream: urgent, shared, bulk)",
    ),
    (
        RECEIVED_BYTES,
        "Frame bytes received from peers over QUIC, by lane (type of stream: urgent, shared, \
         bulk)",
    ),
    (
        CONNECTS,
        "Peer connections established, by connection type (control: normal traffic, bulk: large \
         transfers)",
    ),
    (DIALS_FAILED, "Failed attempts to connect to a peer"),
    (REJECTED_HANDSHAKES, "Handshakes with peers that this node rejected, by reason"),
    (VIOLATIONS, "Peer connections closed because of a protocol violation"),
    (
        TRIPWIRES_BROKEN,
        "Number of times that this node detected the exit of a peer's process, because an idle \
         TCP connection (tripwire) to the peer closed",
    ),
];
/// Names and help texts of the transport's gauge metrics.
pub const GAUGES: &[(&str, &str)] = &[
    (SERVED_CALLS, "Calls from peers currently being served"),
    (
        LANE_QUEUE_FRAMES,
        "Frames for peers that are queued and not yet written to QUIC, by lane (type of stream: \
         urgent, shared, bulk)",
    ),
    (
        CONNECTED_PEERS,
        "Peers with an established control connection (the main QUIC connection between two \
         nodes)",
    ),
];
/// Names and help texts of the histograms.
pub const HISTOGRAMS: &[(&str, &str)] = &[(
    CALL_DURATION,
    "Duration of successful requests to peers, from queuing the request until the response \
     arrives, by lane (type of stream)",
)];
/// Label values for the outcome of a call.
const OUTCOMES: [&str; 7] =
    ["ok", "not_connected", "overloaded", "too_large", "lost", "deadline", "rejected"];
/// The reason for a handshake that was refused because no slot was free for its address.
pub(crate) const TOO_MANY_HANDSHAKES: &str = "too many handshakes";
/// Values of the `reason` label on the metric for rejected handshakes.
const REJECTION_REASONS: [&str; 8] = [
    TOO_MANY_HANDSHAKES,
    CloseCode::NotAPeer.reason(),
    CloseCode::UnknownHandshakeVersion.reason(),
    CloseCode::ClusterMismatch.reason(),
    CloseCode::IdentityMismatch.reason(),
    CloseCode::GenerationMismatch.reason(),
    CloseCode::NoCommonProtocol.reason(),
    CloseCode::DuplicateIdentity.reason(),
];
/// Values of the `lane` metric label, one for each type of stream to a peer. All `Lane::Shared`
/// streams use the same value, because a separate value for each of their keys would create an
/// unlimited number of series.
const LANES: [&str; 3] = ["urgent", "shared", "bulk"];

/// The label values for which a metric series is created at startup. Each entry holds the metric's
/// name, the label's name, and the label's values.
pub const LABELS: &[(&str, &str, &[&str])] = &[
    (CALL_DURATION, "lane", &LANES),
    (LANE_QUEUE_FRAMES, "lane", &LANES),
    (SENT_BYTES, "lane", &LANES),
    (RECEIVED_BYTES, "lane", &LANES),
    (CALLS, "outcome", &OUTCOMES),
    (CONNECTS, "connection", &["control", "bulk"]),
    (REJECTED_HANDSHAKES, "reason", &REJECTION_REASONS),
];

/// Handles for the transport's metrics. They are looked up once when the network is created,
/// because a lookup for each frame would cost as much as processing the frame.
pub(crate) struct Metrics {
    call_duration: [Histogram; 3],
    lane_queue_frames: [Gauge; 3],
    sent_bytes: [Counter; 3],
    received_bytes: [Counter; 3],
    /// The counter of each outcome, in the order of `OUTCOMES`.
    calls: [Counter; OUTCOMES.len()],
    pub(crate) notifications_dropped: Counter,
    pub(crate) served_calls: Gauge,
    pub(crate) handler_panics: Counter,
    pub(crate) connected_peers: Gauge,
    pub(crate) control_connects: Counter,
    pub(crate) bulk_connects: Counter,
    pub(crate) dials_failed: Counter,
    pub(crate) violations: Counter,
    pub(crate) tripwires_broken: Counter,
}

impl Metrics {
    /// Looks up the handle of each transport metric in the metrics recorder that is currently
    /// installed.
    pub(crate) fn new() -> Self {
        let connects = |kind: &'static str| metrics::counter!(CONNECTS, "connection" => kind);
        Self {
            call_duration: LANES.map(|lane| metrics::histogram!(CALL_DURATION, "lane" => lane)),
            lane_queue_frames: LANES.map(|lane| metrics::gauge!(LANE_QUEUE_FRAMES, "lane" => lane)),
            sent_bytes: LANES.map(|lane| metrics::counter!(SENT_BYTES, "lane" => lane)),
            received_bytes: LANES.map(|lane| metrics::counter!(RECEIVED_BYTES, "lane" => lane)),
            calls: OUTCOMES.map(|outcome| metrics::counter!(CALLS, "outcome" => outcome)),
            notifications_dropped: metrics::counter!(NOTIFICATIONS_DROPPED),
            served_calls: metrics::gauge!(SERVED_CALLS),
            handler_panics: metrics::counter!(HANDLER_PANICS),
            connected_peers: metrics::gauge!(CONNECTED_PEERS),
            control_connects: connects("control"),
            bulk_connects: connects("bulk"),
            dials_failed: metrics::counter!(DIALS_FAILED),
            violations: metrics::counter!(VIOLATIONS),
            tripwires_broken: metrics::counter!(TRIPWIRES_BROKEN),
        }
    }

    /// Counts a rejected handshake. `reason` must come from a fixed set.
    pub(crate) fn record_rejected_handshake(&self, reason: &'static str) {
        metrics::counter!(REJECTED_HANDSHAKES, "reason" => reason).increment(1);
    }

    /// Counts a call's outcome, and records its duration if it succeeded.
    pub(crate) fn record_call<T>(&self, lane: Lane, seconds: f64, result: &Result<T, CallError>) {
        let [ok, not_connected, overloaded, too_large, lost, deadline, rejected] = &self.calls;
        match result {
            Ok(_) => {
                ok.increment(1);
                self.call_duration[lane_index(lane)].record(seconds);
            }
            Err(CallError::NotConnected(_)) => not_connected.increment(1),
            Err(CallError::Overloaded(_)) => overloaded.increment(1),
            Err(CallError::TooLarge { .. }) => too_large.increment(1),
            Err(CallError::ConnectionLost(_)) => lost.increment(1),
            Err(CallError::DeadlineExceeded(_)) => deadline.increment(1),
            Err(CallError::Rejected(_)) => rejected.increment(1),
        }
    }

    /// Returns the gauge of frames that wait to be sent to peers on streams of the same type as
    /// `lane`.
    pub(crate) fn lane_queue_frames(&self, lane: Lane) -> &Gauge {
        &self.lane_queue_frames[lane_index(lane)]
    }

    /// Returns the counter of bytes sent to peers on streams of the same type as `lane`.
    pub(crate) fn sent_bytes(&self, lane: Lane) -> &Counter {
        &self.sent_bytes[lane_index(lane)]
    }

    /// Returns the counter of bytes received on `lane`.
    pub(crate) fn received_bytes(&self, lane: Lane) -> &Counter {
        &self.received_bytes[lane_index(lane)]
    }
}

fn lane_index(lane: Lane) -> usize {
    match lane {
        Lane::Urgent => 0,
        Lane::Shared(_) => 1,
        Lane::Bulk => 2,
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Mutex};

    use metrics::{Key, KeyName, Metadata, Recorder, SharedString, Unit};

    use super::*;

    /// A recorder that collects the names of registered metrics.
    #[derive(Default)]
    struct NameRecorder(Mutex<BTreeSet<String>>);

    impl NameRecorder {
        fn register(&self, key: &Key) {
            self.0.lock().unwrap().insert(key.name().to_owned());
        }
    }

    impl Recorder for NameRecorder {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            self.register(key);
            Counter::noop()
        }

        fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
            self.register(key);
            Gauge::noop()
        }

        fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
            self.register(key);
            Histogram::noop()
        }
    }

    #[test]
    fn every_metric_is_listed() {
        let names = NameRecorder::default();
        metrics::with_local_recorder(&names, || Metrics::new().record_rejected_handshake("reason"));
        let listed = [COUNTERS, GAUGES, HISTOGRAMS].into_iter().flatten();
        let listed: BTreeSet<String> = listed.map(|(name, _)| (*name).to_owned()).collect();
        assert_eq!(names.0.into_inner().unwrap(), listed);
    }
}
