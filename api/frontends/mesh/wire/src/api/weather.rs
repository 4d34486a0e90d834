//! The weather that radios measure.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::NodeNum;

/// The latest weather measurements of one radio. A value is null if the radio has no such sensor,
/// or if the sensor reported an impossible value.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct WeatherStation {
    /// The id of the radio.
    pub node_id: NodeNum,
    /// The name that the radio broadcasts.
    #[schema(example = "Alp Hut")]
    pub long_name: String,
    /// Latitude and longitude in degrees, if the radio shares its position.
    #[schema(required, min_items = 2, max_items = 2, example = json!([46.56, 7.97]))]
    pub position: Option<[f64; 2]>,
    /// When a gateway received the measurements, in Unix seconds.
    pub measured_at: u64,
    /// Air temperature in °C.
    #[schema(required, example = -2.5)]
    pub temperature: Option<f64>,
    /// Relative humidity in percent.
    #[schema(required, example = 80.0)]
    pub humidity: Option<f64>,
    /// Air pressure at the radio's altitude, in hPa.
    #[schema(required, example = 794.2)]
    pub pressure: Option<f64>,
    /// Wind direction in degrees, clockwise from north.
    #[schema(required, example = 270.0)]
    pub wind_direction: Option<f64>,
    /// Wind speed in m/s.
    #[schema(required, example = 4.2)]
    pub wind_speed: Option<f64>,
    /// Speed of gusts in m/s.
    #[schema(required, example = 9.8)]
    pub wind_gust: Option<f64>,
    /// Rainfall in the last hour, in mm.
    #[schema(required, example = 0.4)]
    pub rainfall: Option<f64>,
}

/// One page of the radios that reported weather measurements in the last 3 hours.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct WeatherStationList {
    /// At most 200 radios, starting with the most recent measurement.
    pub stations: Vec<WeatherStation>,
    /// The cursor for the next page. It is absent on the last page. Other pages may be empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
