//! Tests what the status and the metrics report about three regions while they fail.

use std::time::Duration;

use heliograph_cluster_api::admin::{ClusterHealth, ClusterStatus, LinkState};
use heliograph_transport::Distance;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::time::{Instant, sleep};

use crate::{
    simulate,
    world::{ClusterSpec, World, node_id},
};

/// A status request waits 1 s for an election, and 2 s for a node that does not respond.
const MAX_STATUS_TIME: Duration = Duration::from_millis(3100);
/// Time in which a failure is detected, leaders are elected and the gauges are updated twice.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const AT_RISK: &str = "heliograph_cluster_zone_loss_groups_at_risk";
const ROUND_TRIP: &str = "heliograph_cluster_zone_round_trip_seconds";

async fn start(seed: u64, zones: &'static [&'static str]) -> World {
    let spec = ClusterSpec { zones, ..ClusterSpec::THREE_NODES };
    let world = World::start_with_spec(seed, spec).await;
    for (from, to, distance) in Distance::three_regions() {
        world.fabric.set_distance(from, to, distance);
    }
    sleep(SETTLE_TIME).await;
    world
}

fn survival(status: &ClusterStatus) -> Vec<String> {
    status.zones.iter().map(|zone| zone.survives_loss.to_string()).collect()
}

fn link_states(status: &ClusterStatus) -> Vec<LinkState> {
    status.zone_links.iter().map(|link| link.state).collect()
}

/// Returns the values of the series that start with `prefix`. All nodes share one recorder.
fn values(metrics: &PrometheusHandle, prefix: &str) -> Vec<f64> {
    let text = metrics.render();
    let lines = text.lines().filter(|line| line.starts_with(prefix));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect()
}

#[test]
#[ignore = "slow"]
fn sim_status_and_metrics_follow_loss_and_return_of_zone() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let metrics = recorder.handle();
    simulate(0, |seed| async move {
        let at_risk = |zone| values(&metrics, &format!("{AT_RISK}{{lost_zone=\"{zone}\"}}"))[0];
        let a_to_c =
            || values(&metrics, &format!("{ROUND_TRIP}{{from_zone=\"a\",to_zone=\"c\"}}"))[0];
        let world = start(seed, &["a", "b", "c"]).await;
        let status = world.wait_for_status(0, |it| it.health == ClusterHealth::Healthy).await;
        assert_eq!(survival(&status), ["yes"; 3]);
        assert_eq!(status.zones.iter().map(|zone| zone.leader_count).sum::<u32>(), 5);
        assert_eq!(status.zone_links.len(), 3);
        for (link, expected) in status.zone_links.iter().zip([30_000, 80_000, 150_000]) {
            let measured = link.round_trip_us.unwrap();
            assert!((expected..expected + 25_000).contains(&measured), "{link:?}");
        }
        assert_eq!(["a", "b", "c"].map(at_risk), [0.0; 3]);
        assert!((0.08..0.105).contains(&a_to_c()), "{}", a_to_c());

        world.fabric.isolate(node_id(2));
        let end = Instant::now() + SETTLE_TIME;
        for index in [0, 2].into_iter().cycle().take_while(|_| Instant::now() < end) {
            let started = Instant::now();
            world.status(index).await;
            assert!(started.elapsed() <= MAX_STATUS_TIME, "{index}: {:?}", started.elapsed());
            sleep(Duration::from_millis(200)).await;
        }
        let (outside, inside) = (world.status(0).await, world.status(2).await);
        assert_eq!(survival(&outside), ["no", "no", "yes"]);
        assert_eq!(survival(&inside), ["no", "no", "unknown"]);
        let cut = LinkState::Unreachable;
        assert_eq!(link_states(&outside), [LinkState::Connected, cut, cut]);
        assert_eq!(link_states(&inside), [LinkState::Unknown, cut, cut]);
        assert_eq!((["a", "b", "c"].map(at_risk), a_to_c()), ([5.0, 5.0, 0.0], 0.0));

        world.fabric.heal();
        sleep(SETTLE_TIME).await;
        world.wait_for_status(2, |status| survival(status) == ["yes"; 3]).await;
        assert_eq!(["a", "b", "c"].map(at_risk), [0.0; 3]);
        assert!(a_to_c() >= 0.08);
    });
}

#[test]
#[ignore = "slow"]
fn sim_every_zone_reports_cut_link_as_unreachable() {
    simulate(0, |seed| async move {
        let world = start(seed, &["a", "b", "c"]).await;
        world.fabric.partition(node_id(0), node_id(1));
        sleep(SETTLE_TIME).await;
        let expected = [["unknown", "yes", "no"], ["yes", "unknown", "no"], ["yes", "yes", "no"]];
        for (index, expected) in expected.into_iter().enumerate() {
            let status = world.status(index).await;
            let (cut, connected) = (LinkState::Unreachable, LinkState::Connected);
            assert_eq!(link_states(&status), [cut, connected, connected], "{index}");
            assert_eq!(survival(&status), expected, "{index}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn sim_two_zones_report_groups_at_risk_but_one_zone_does_not() {
    for (zones, expected) in [(&["a", "b", "a"], 5.0), (&["a", "a", "a"], 0.0)] {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _guard = metrics::set_default_local_recorder(&recorder);
        let metrics = recorder.handle();
        simulate(0, |seed| async move {
            let world = start(seed, zones).await;
            let status = world.wait_for_status(0, |it| it.health == ClusterHealth::Healthy).await;
            assert_eq!(survival(&status)[0], "no");
            assert_eq!(values(&metrics, AT_RISK).iter().sum::<f64>(), expected, "{zones:?}");
        });
    }
}
