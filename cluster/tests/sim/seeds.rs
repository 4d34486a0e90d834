//! Seed selection for simulation tests.

use std::ops::Range;

/// Returns the seed range in `SIM_SEEDS`, such as `0..200`, or `default` if the variable is not
/// set.
pub(crate) fn seeds_or(default: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let Ok(text) = std::env::var("SIM_SEEDS") else { return default.into_iter().collect() };
    let range: Option<Range<u64>> =
        text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    range.unwrap_or_else(|| panic!("SIM_SEEDS must look like 0..200, not {text:?}")).collect()
}
