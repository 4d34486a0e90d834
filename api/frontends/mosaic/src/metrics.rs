//! Metrics of the Mosaic frontend.

use heliograph_server::MetricSet;

/// Counter of submitted records, by outcome.
pub(crate) const SUBMISSIONS: &str = "heliograph_mosaic_submissions_total";
/// Counter of records sent to clients.
pub(crate) const RECORDS_SENT: &str = "heliograph_mosaic_records_sent_total";
/// Gauge of active client subscriptions.
pub(crate) const SUBSCRIPTIONS: &str = "heliograph_mosaic_subscriptions";
/// Gauge of records awaiting moderator approval.
pub(crate) const UNAPPROVED_RECORDS: &str = "heliograph_mosaic_unapproved_records";
/// Gauge of the bytes that count toward the quota for anonymously submitted records and blobs.
pub(crate) const ANONYMOUS_BYTES: &str = "heliograph_mosaic_anonymous_bytes";

/// Descriptions and labels of all Mosaic metrics.
pub(crate) const METRICS: MetricSet = MetricSet {
    counters: &[
        (SUBMISSIONS, "Mosaic records submitted, by outcome"),
        (RECORDS_SENT, "Mosaic records sent to clients"),
    ],
    gauges: &[
        (SUBSCRIPTIONS, "Active Mosaic subscriptions"),
        (
            ANONYMOUS_BYTES,
            "Bytes of Mosaic records and blobs that count toward the quota for anonymously \
             submitted data",
        ),
        (UNAPPROVED_RECORDS, "Mosaic records awaiting moderator approval; at most 100 are counted"),
    ],
    histograms: &[],
    labels: &[(SUBMISSIONS, "outcome", &["accepted", "duplicate", "rejected", "failed"])],
};
