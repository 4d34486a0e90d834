//! The names of this crate's metrics.

use heliograph_server::MetricSet;

/// Records that were submitted, by what became of them.
pub(crate) const SUBMISSIONS: &str = "heliograph_mosaic_submissions_total";
/// Records that were sent to clients.
pub(crate) const RECORDS_SENT: &str = "heliograph_mosaic_records_sent_total";
/// Subscriptions of clients.
pub(crate) const SUBSCRIPTIONS: &str = "heliograph_mosaic_subscriptions";
/// Records that wait for a moderator.
pub(crate) const UNAPPROVED_RECORDS: &str = "heliograph_mosaic_unapproved_records";
/// Bytes that count against the quota for anonymous data.
pub(crate) const ANONYMOUS_BYTES: &str = "heliograph_mosaic_anonymous_bytes";

/// What this crate measures.
pub(crate) const METRICS: MetricSet = MetricSet {
    counters: &[
        (SUBMISSIONS, "Records that were submitted, by what became of them"),
        (RECORDS_SENT, "Records that were sent to clients"),
    ],
    gauges: &[
        (SUBSCRIPTIONS, "Subscriptions of clients"),
        (ANONYMOUS_BYTES, "Bytes that count against the quota for anonymous data"),
        (UNAPPROVED_RECORDS, "Records that wait for a moderator, up to 100"),
    ],
    histograms: &[],
    labels: &[(SUBMISSIONS, "outcome", &["accepted", "known", "refused", "failed"])],
};
