//! The delay, jitter and packet loss between zones, which turn them into distant regions.
//!
//! Unlike an [`Impairment`](super::Impairment), a distance lasts for the whole run.

use std::{str::FromStr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use rand::{RngExt as _, rngs::SmallRng};
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

/// The longest round-trip time or jitter, in milliseconds. A link over a geostationary satellite
/// has about 600 ms, so a higher value is a mistake.
const MAX_MILLIS: f64 = 2_000.0;

/// The properties of the network between two zones. They are the same in both directions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all(deserialize = "kebab-case"))]
pub struct Distance {
    /// The names of the two zones.
    pub between: [String; 2],
    /// The round-trip time without jitter, in milliseconds.
    pub round_trip_ms: f64,
    /// The maximum random delay that is added in each direction, in milliseconds. It never reorders
    /// datagrams.
    #[serde(default)]
    pub jitter_ms: f64,
    /// The probability, from 0 to 1, that a datagram is lost.
    #[serde(default)]
    pub loss_probability: f64,
}

impl Distance {
    /// Returns the one-way delay of a datagram, or `None` if the datagram is lost.
    pub(super) fn sample_delay(&self, rng: &mut SmallRng) -> Option<Duration> {
        let millis = self.round_trip_ms / 2.0 + self.jitter_ms * rng.random::<f64>();
        (!rng.random_bool(self.loss_probability)).then(|| Duration::from_secs_f64(millis / 1000.0))
    }
}

/// Predefined distances between the three zones `a`, `b` and `c`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DistancePreset {
    /// Round-trip times of 30, 80 and 150 ms, with the jitter and loss of a good link between data
    /// centers. The simulation has the same preset.
    ThreeRegions,
    /// The same round-trip time between all zones, without jitter or loss.
    Uniform {
        /// The round-trip time, in milliseconds.
        round_trip_ms: u16,
    },
}

impl DistancePreset {
    /// The number of zones in each preset.
    pub const ZONES: u16 = 3;

    /// Returns the distance for each pair of zones.
    pub fn distances(self) -> Distances {
        let distance = |(between, regions_ms): ([&str; 2], f64)| {
            let (round_trip_ms, jitter_ms, loss_probability) = match self {
                Self::ThreeRegions => (regions_ms, regions_ms / 50.0, 0.0001),
                Self::Uniform { round_trip_ms } => (round_trip_ms.into(), 0.0, 0.0),
            };
            let between = between.map(str::to_owned);
            Distance { between, round_trip_ms, jitter_ms, loss_probability }
        };
        Distances(
            [(["a", "b"], 30.0), (["a", "c"], 80.0), (["b", "c"], 150.0)].map(distance).into(),
        )
    }
}

impl FromStr for DistancePreset {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        if text == "three-regions" {
            return Ok(Self::ThreeRegions);
        }
        let millis = text.strip_suffix("ms").and_then(|number| number.parse().ok());
        let round_trip_ms = millis.filter(|millis| *millis > 0).with_context(|| {
            format!("invalid distances {text:?}: use three-regions, or a time such as 150ms")
        })?;
        Ok(Self::Uniform { round_trip_ms })
    }
}

/// The distances between pairs of zones. Pairs that are not listed have no delay.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Distances(pub Vec<Distance>);

impl Distances {
    /// Returns the distance between two zones, in either order.
    pub fn between(&self, a: &str, b: &str) -> Option<&Distance> {
        self.0.iter().find(|distance| distance.between == [a, b] || distance.between == [b, a])
    }

    /// Returns the round-trip time from `zone` to the nearest other zone, in milliseconds.
    pub fn nearest_round_trip_ms(&self, zone: &str) -> Option<f64> {
        let own = self.0.iter().filter(|distance| distance.between.iter().any(|end| end == zone));
        own.map(|distance| distance.round_trip_ms).min_by(f64::total_cmp)
    }

    /// Checks the values, and that each entry is the only one for its pair of `zones`.
    ///
    /// # Errors
    /// Returns an error that describes the first problem found.
    pub fn validate(&self, zones: &[String]) -> Result<()> {
        for (index, distance) in self.0.iter().enumerate() {
            let [a, b] = &distance.between;
            ensure!(
                a != b && zones.contains(a) && zones.contains(b),
                "a distance must be between two of the zones {zones:?}, but is between {a} and {b}"
            );
            ensure!(
                Self(self.0[..index].to_vec()).between(a, b).is_none(),
                "the distance between {a} and {b} is listed twice"
            );
            let times = [distance.round_trip_ms, distance.jitter_ms];
            ensure!(
                times.iter().all(|millis| (0.0..=MAX_MILLIS).contains(millis))
                    && (0.0..=1.0).contains(&distance.loss_probability),
                "the distance between {a} and {b} needs times from 0 to {MAX_MILLIS} ms, and a \
                 loss-probability from 0 to 1"
            );
        }
        Ok(())
    }
}

/// Accepts the name of a [`DistancePreset`], or a list of [`Distance`]s.
impl<'de> Deserialize<'de> for Distances {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match toml::Value::deserialize(deserializer)? {
            toml::Value::String(name) => {
                name.parse().map(DistancePreset::distances).map_err(D::Error::custom)
            }
            list => list.try_into().map(Self).map_err(D::Error::custom),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn parse(value: &str) -> Result<Distances> {
        let table: toml::Table = format!("distances = {value}").parse()?;
        let distances: Distances = table["distances"].clone().try_into()?;
        distances.validate(&["a", "b", "c"].map(str::to_owned))?;
        Ok(distances)
    }

    /// The simulation's preset needs the feature `test-util`, so the programs cannot import it.
    #[test]
    fn three_regions_match_preset_of_simulation() {
        let millis = |time: Duration| time.as_micros() as f64 / 1000.0;
        let simulated =
            heliograph_transport::Distance::three_regions().map(|(a, b, it)| Distance {
                between: [a, b].map(str::to_owned),
                round_trip_ms: millis(it.round_trip),
                jitter_ms: millis(it.jitter),
                loss_probability: it.loss_probability,
            });
        assert_eq!(parse("'three-regions'").unwrap().0, simulated);
    }

    #[test]
    fn distances_are_symmetric_and_absent_within_zone() {
        let list = parse("[{ between = ['c', 'a'], round-trip-ms = 70 }]").unwrap();
        assert_eq!(list.between("a", "c").unwrap().round_trip_ms, 70.0);
        assert_eq!((list.between("a", "b"), list.between("a", "a")), (None, None));
        assert_eq!(parse("'40ms'").unwrap().between("c", "b").unwrap().round_trip_ms, 40.0);
        let regions = DistancePreset::ThreeRegions.distances();
        let nearest = ["a", "b", "c"].map(|zone| regions.nearest_round_trip_ms(zone));
        assert_eq!(nearest, [30.0, 30.0, 80.0].map(Some));
    }

    #[test]
    fn invalid_distances_are_rejected() {
        let entry = "{ between = ['a', 'b'], round-trip-ms = 1 }";
        for (value, problem) in [
            ("'two-regions'".to_owned(), "use three-regions"),
            (format!("[{entry}, {entry}]"), "listed twice"),
            (format!("[{entry}]").replace("'b'", "'d'"), "two of the zones"),
            (format!("[{entry}]").replace("'b'", "'a'"), "two of the zones"),
            (format!("[{entry}]").replace('1', "-1"), "times from 0"),
            (format!("[{entry}]").replace('1', "1, loss-probability = 2"), "from 0 to 1"),
        ] {
            let error = parse(&value).unwrap_err().to_string();
            assert!(error.contains(problem), "{value}: {error}");
        }
    }

    #[test]
    fn delay_is_half_of_round_trip_plus_jitter_unless_lost() {
        let text = "[{ between = ['a', 'b'], round-trip-ms = 80, jitter-ms = 4, \
                    loss-probability = 0.1 }]";
        let (distances, mut rng) = (parse(text).unwrap(), SmallRng::seed_from_u64(1));
        let delays = (0..10_000).filter_map(|_| distances.0[0].sample_delay(&mut rng));
        let millis: Vec<_> = delays.map(|delay| delay.as_millis()).collect();
        assert!((8_800..9_200).contains(&millis.len()), "{}", millis.len());
        assert_eq!((millis.iter().min(), millis.iter().max()), (Some(&40), Some(&43)));
    }
}
