//! The weather that radios measure. Every account can read it, whatever its plan.
//!
//! Each gateway stores the latest measurements of the publicly listed radios in its range.

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc, time::Duration};

use axum::{extract::State, response::IntoResponse as _};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::{
    NodeNum,
    api::{WeatherStation, WeatherStationList},
};
use heliograph_server::{HttpResponse, Json, Problem};
use tokio::{sync::Mutex, time::Instant};

use crate::{
    cluster::{ClusterClient, ClusterError},
    gateways::transactions::{list_gateways, list_neighbors},
    model::{
        gateway::{GatewayMessage, NeighborRow, gateway_entity, gateway_list_entity},
        weather::WeatherRow,
    },
};

/// Age at which measurements are deleted. Radios usually report every 30 to 60 minutes, so a
/// station stays listed if two reports in a row are lost.
const MAX_AGE: Duration = Duration::from_secs(3 * 60 * 60);
/// A gateway that reports an older time of reception is assumed to have a wrong clock.
const MAX_CREDIBLE_AGE: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// Cache lifetime of the list of stations. Building the list reads from every gateway.
const CACHE_TTL: Duration = Duration::from_secs(2);
/// Maximum number of gateways that are read concurrently.
const MAX_CONCURRENT_READS: usize = 8;

/// Stores the measurements of the radio `number` in a gateway's entity. Ignores radios that the
/// gateway does not list publicly, which also limits the number of rows.
pub(crate) fn record(
    txn: &mut Transaction<'_>,
    number: u32,
    mut weather: WeatherRow,
) -> Result<(), TxnError> {
    let neighbor = txn.get::<NeighborRow>(format!("h/{number:08x}"))?;
    if !neighbor.is_some_and(|neighbor| neighbor.user.is_public()) {
        return Ok(());
    }
    // A gateway that was offline uploads old packets, so its own time of reception is preferred.
    // Many gateways do not know the time, and report 0 or their uptime.
    let now = txn.wall_clock()?;
    let age = now.checked_sub(weather.measured_at_ms).map(Duration::from_millis);
    let age = age.filter(|age| *age < MAX_CREDIBLE_AGE).unwrap_or_default();
    weather.measured_at_ms = now - age.as_millis() as u64;
    let key = row_key(number);
    let is_superseded = txn
        .get::<WeatherRow>(&key)?
        .is_some_and(|stored| (weather.measured_at_ms + 1..=now).contains(&stored.measured_at_ms));
    if age < MAX_AGE && !is_superseded {
        txn.put(&key, &weather);
        txn.set_timer(&key, MAX_AGE.saturating_sub(age), &GatewayMessage::ExpireRow(key.clone()));
    }
    Ok(())
}

/// Returns the stations in range of a gateway.
fn read_stations(txn: &mut Transaction<'_>) -> Result<Vec<WeatherStation>, TxnError> {
    let rows = txn.scan::<WeatherRow>("e/", "e0", usize::MAX)?;
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let stations = list_neighbors(txn)?.into_iter().filter_map(|(number, neighbor)| {
        let key = row_key(number);
        let index = rows.binary_search_by(|(other, _)| other[..].cmp(key.as_bytes())).ok()?;
        Some(to_station(number, neighbor, rows[index].1))
    });
    Ok(stations.collect())
}

fn row_key(number: u32) -> String {
    format!("e/{number:08x}")
}

fn to_station(number: u32, neighbor: NeighborRow, weather: WeatherRow) -> WeatherStation {
    let degrees = |number: i32| f64::from(number) / 1e7;
    // Without rounding, an `f32` of 21.3 would appear as 21.299999237060547.
    let round = |value: Option<f32>| value.map(|value| (f64::from(value) * 10.0).round() / 10.0);
    WeatherStation {
        node_id: NodeNum(number),
        long_name: neighbor.user.long_name,
        position: neighbor.position.map(|at| [at.latitude, at.longitude].map(degrees)),
        measured_at: weather.measured_at_ms / 1000,
        temperature: round(weather.temperature),
        humidity: round(weather.humidity),
        pressure: round(weather.pressure),
        wind_direction: round(weather.wind_direction),
        wind_speed: round(weather.wind_speed),
        wind_gust: round(weather.wind_gust),
        rainfall: round(weather.rainfall),
    }
}

/// Lists the weather stations of all gateways.
pub(crate) struct WeatherService {
    cluster: Arc<ClusterClient>,
    /// The list of stations and the time when it was built.
    cache: Mutex<Option<(Instant, Arc<WeatherStationList>)>>,
}

impl WeatherService {
    pub(crate) fn new(cluster: Arc<ClusterClient>) -> Self {
        Self { cluster, cache: Mutex::new(None) }
    }

    async fn collect_stations(&self) -> Result<WeatherStationList, ClusterError> {
        let (entities, deadline) = (&self.cluster.entities, self.cluster.deadline());
        let gateways = entities.read(&gateway_list_entity(), deadline, list_gateways).await?;
        let read = |(gateway, _)| async move {
            entities.read(&gateway_entity(gateway), deadline, read_stations).await
        };
        let reads = stream::iter(gateways).map(read).buffer_unordered(MAX_CONCURRENT_READS);
        let mut stations: Vec<WeatherStation> = reads.try_concat().await?;
        // If several gateways hear a radio, keep its most recent measurements.
        stations.sort_by_key(|station| (Reverse(station.measured_at), station.node_id.0));
        let mut seen = BTreeSet::new();
        stations.retain(|station| seen.insert(station.node_id.0));
        Ok(WeatherStationList { stations })
    }
}

/// Lists the weather that radios measured in the last 3 hours.
///
/// The request is free on every plan. Only radios that have enabled "OK to MQTT" appear.
#[utoipa::path(
    get, path = "/api/v1/mesh/weather", tag = "Mesh", operation_id = "list_weather_stations",
    responses((status = 200, description = "The measurements", body = WeatherStationList)),
)]
pub(crate) async fn list_weather_stations(
    State(service): State<Arc<WeatherService>>,
) -> Result<HttpResponse, Problem> {
    // Concurrent requests wait for the lock instead of each rebuilding the list.
    let mut cache = service.cache.lock().await;
    let stations = match &*cache {
        Some((cached_at, stations)) if cached_at.elapsed() < CACHE_TTL => Arc::clone(stations),
        _ => {
            let stations = Arc::new(service.collect_stations().await?);
            *cache = Some((Instant::now(), Arc::clone(&stations)));
            stations
        }
    };
    drop(cache);
    Ok(Json(&*stations).into_response())
}

#[cfg(test)]
mod tests {
    use heliograph_mesh_wire::Environment;

    use super::*;
    use crate::{
        gateways::transactions::record_neighbor, model::node::NodeUser, test_world::TestWorld,
    };

    const HOUR: Duration = Duration::from_secs(60 * 60);
    const RADIO: u32 = 7;

    struct Gateway(TestWorld);

    impl Gateway {
        fn new() -> Self {
            let mut gateway = Self(TestWorld::default());
            gateway.hear_name("Hut");
            gateway
        }

        fn transact<T>(
            &mut self,
            body: impl FnMut(&mut Transaction<'_>) -> Result<T, TxnError>,
        ) -> T {
            self.0.transact(&gateway_entity(9), body).unwrap()
        }

        fn hear_name(&mut self, name: &str) {
            let user = NodeUser { long_name: name.into(), ..NodeUser::default() };
            let neighbor = NeighborRow {
                user,
                last_heard_ms: 0,
                hops: 0,
                position: None,
                supports_text: false,
                channel: None,
                traits: crate::model::radio_keys::RadioTraits::default(),
            };
            self.transact(|txn| record_neighbor(txn, RADIO, &neighbor));
        }

        fn hear_temperature(&mut self, temperature: f32, measured_at_ms: u64) {
            let sensors = Environment { temperature: Some(temperature), ..Environment::default() };
            let weather = WeatherRow::from_sensors(&sensors, measured_at_ms).unwrap();
            self.transact(|txn| record(txn, RADIO, weather));
        }

        fn ago(&mut self, age: Duration) -> u64 {
            self.transact(|txn| txn.wall_clock()) - age.as_millis() as u64
        }

        fn temperature(&mut self) -> Option<f64> {
            self.transact(read_stations).first()?.temperature
        }
    }

    #[test]
    fn measurements_expire_3_hours_after_reception() {
        let mut gateway = Gateway::new();
        let [one, two, four] = [1, 2, 4].map(|hours| gateway.ago(hours * HOUR));
        gateway.hear_temperature(4.0, four);
        assert_eq!(gateway.temperature(), None, "an old backlog should be ignored");
        gateway.hear_temperature(21.3, one);
        gateway.hear_temperature(2.0, two);
        gateway.0.advance(2 * HOUR - Duration::from_secs(1));
        assert_eq!(gateway.temperature(), Some(21.3));
        gateway.0.advance(Duration::from_secs(1));
        assert_eq!(gateway.temperature(), None);
    }

    #[test]
    fn wrong_gateway_clock_is_replaced_by_time_of_arrival() {
        for reported_ms in [0, 90_000, u64::from(u32::MAX) * 1000] {
            let mut gateway = Gateway::new();
            gateway.hear_temperature(5.0, reported_ms);
            let now = gateway.ago(Duration::ZERO) / 1000;
            assert_eq!(gateway.transact(read_stations)[0].measured_at, now, "{reported_ms}");
        }
    }

    #[test]
    fn radio_that_withdraws_consent_is_neither_listed_nor_stored() {
        let mut gateway = Gateway::new();
        gateway.hear_temperature(5.0, 0);
        gateway.hear_name("");
        assert_eq!(gateway.temperature(), None);
        gateway.hear_temperature(6.0, 0);
        gateway.hear_name("Hut");
        assert_eq!(gateway.temperature(), Some(5.0));
    }

    /// A NaN from a sensor crashed a mesh map: <https://github.com/MeshAddicts/meshinfo/issues/82>.
    #[test]
    fn impossible_values_are_dropped_and_the_rest_is_kept() {
        for temperature in [f32::NAN, f32::INFINITY, 85.0, -127.0, 9.3e21] {
            let mut sensors = Environment {
                temperature: Some(temperature),
                humidity: Some(f32::NAN),
                pressure: Some(0.0),
                wind_direction: Some(65_536),
                wind_speed: Some(-1.0),
                wind_gust: Some(999.0),
                rainfall: Some(-0.5),
            };
            assert_eq!(WeatherRow::from_sensors(&sensors, 0), None, "{temperature}");
            sensors.pressure = Some(1013.0);
            let expected = WeatherRow { pressure: Some(1013.0), ..WeatherRow::default() };
            assert_eq!(WeatherRow::from_sensors(&sensors, 0), Some(expected));
        }
    }

    /// Stations disappeared from Home Assistant at 0 °C and below:
    /// <https://github.com/kvj/hass_Mtastic_MQTT/issues/14>.
    #[test]
    fn freezing_temperatures_are_listed() {
        for temperature in [0.0, -17.5] {
            let mut gateway = Gateway::new();
            gateway.hear_temperature(temperature, 0);
            assert_eq!(gateway.temperature(), Some(temperature.into()));
        }
    }
}
