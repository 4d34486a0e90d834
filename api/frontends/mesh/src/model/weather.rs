//! The stored weather measurements of a radio.

use std::ops::RangeInclusive;

use heliograph_cluster_api::entities::impl_row;
use heliograph_mesh_wire::Environment;
use serde::{Deserialize, Serialize};

/// The latest weather measurements that any gateway received from a radio. Stored in the radio's
/// entity. The units are those of [`Environment`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct WeatherRow {
    /// Time at which the gateway received the measurements, in milliseconds since the Unix epoch.
    pub(crate) measured_at_ms: u64,
    pub(crate) temperature: Option<f32>,
    pub(crate) humidity: Option<f32>,
    pub(crate) pressure: Option<f32>,
    pub(crate) wind_direction: Option<f32>,
    pub(crate) wind_speed: Option<f32>,
    pub(crate) wind_gust: Option<f32>,
    pub(crate) rainfall: Option<f32>,
}
impl_row!(WeatherRow, ClientWithTimer);

impl WeatherRow {
    /// Key of this row, and name of the timer that deletes it.
    pub(crate) const KEY: &str = "weather";

    /// Keeps the measurements that are possible on Earth. Returns `None` if there are none.
    ///
    /// The limits are slightly beyond the world records. They exclude the values with which common
    /// sensors signal a fault: NaN, 85 °C, -127 °C, and a humidity or pressure of 0.
    pub(crate) fn from_sensors(sensors: &Environment, measured_at_ms: u64) -> Option<Self> {
        let within = |value: Option<f32>, range: RangeInclusive<f32>| {
            value.filter(|value| range.contains(value))
        };
        let direction = sensors.wind_direction.and_then(|degrees| u16::try_from(degrees).ok());
        let row = Self {
            measured_at_ms,
            temperature: within(sensors.temperature, -90.0..=60.0),
            humidity: within(sensors.humidity, 0.1..=100.0),
            pressure: within(sensors.pressure, 300.0..=1100.0),
            wind_direction: within(direction.map(f32::from), 0.0..=360.0),
            wind_speed: within(sensors.wind_speed, 0.0..=120.0),
            wind_gust: within(sensors.wind_gust, 0.0..=120.0),
            rainfall: within(sensors.rainfall, 0.0..=450.0),
        };
        (row != Self { measured_at_ms, ..Self::default() }).then_some(row)
    }
}
