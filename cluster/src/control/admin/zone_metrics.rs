//! The task that updates the gauges for zones.
//!
//! Every node reports its own round-trip times. Only the metadata leader reports the groups at
//! risk, because it needs a report from every node to count them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use ::metrics::Label;
use heliograph_cluster_api::admin::{ClusterAdmin as _, ZoneStatus};
use tokio::time::{Instant, sleep};

use super::{handler::AdminHandler, service::AdminService};
use crate::{
    metadata::{group_ids::METADATA_GROUP, topology::Topology},
    telemetry::metrics,
};

/// Time between two updates, which is a little below the usual scrape interval of 15 s.
const UPDATE_INTERVAL: Duration = Duration::from_secs(10);

/// A gauge whose label values change while the node runs.
struct LabeledGauge {
    name: &'static str,
    /// The labels of the series that the last update has set.
    current: BTreeSet<Vec<Label>>,
}

impl LabeledGauge {
    fn new(name: &'static str) -> Self {
        Self { name, current: BTreeSet::new() }
    }

    /// Sets the series in `values`. The recorder cannot delete a series, so all others become 0.
    fn replace(&mut self, values: BTreeMap<Vec<Label>, f64>) {
        let previous = std::mem::replace(&mut self.current, values.keys().cloned().collect());
        let stale = previous.into_iter().filter(|labels| !self.current.contains(labels));
        for (labels, value) in stale.map(|labels| (labels, 0.0)).chain(values) {
            ::metrics::gauge!(self.name, labels).set(value);
        }
    }
}

/// Updates the gauges periodically. Never returns.
pub(crate) async fn run((handler, service): (Arc<AdminHandler>, Arc<AdminService>)) {
    let mut round_trips = LabeledGauge::new(metrics::ZONE_ROUND_TRIP_SECONDS);
    let mut at_risk = LabeledGauge::new(metrics::ZONE_LOSS_GROUPS_AT_RISK);
    loop {
        sleep(UPDATE_INTERVAL).await;
        let Some(topology) = handler.membership.topology() else { continue };
        let local = topology.member(handler.membership.local_id());
        let from = Label::new("from_zone", local.map(|it| it.zone.clone()).unwrap_or_default());
        let times = handler.reporter.zone_round_trips_us().into_iter().map(|(zone, micros)| {
            (vec![from.clone(), Label::new("to_zone", zone)], micros as f64 / 1e6)
        });
        round_trips.replace(times.collect());

        let zones = zones_to_report(&handler, &service, &topology).await.into_iter();
        let series = |zone: ZoneStatus| {
            (vec![Label::new("lost_zone", zone.name)], zone.groups_at_risk as f64)
        };
        at_risk.replace(zones.map(series).collect());
    }
}

/// Returns the status of all zones if this node leads the metadata group. Returns no zones for a
/// cluster in a single zone, which is not meant to survive the loss of that zone.
async fn zones_to_report(
    handler: &AdminHandler,
    service: &AdminService,
    topology: &Topology,
) -> Vec<ZoneStatus> {
    let names: BTreeSet<_> = topology.members.iter().map(|member| &member.zone).collect();
    if names.len() < 2 || handler.led_group(METADATA_GROUP).is_none() {
        return Vec::new();
    }
    let status = service.status(Instant::now() + UPDATE_INTERVAL).await;
    status.ok().map(|status| status.zones).filter(|zones| zones.len() > 1).unwrap_or_default()
}
