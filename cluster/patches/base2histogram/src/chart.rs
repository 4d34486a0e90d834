//! Text rendering of histograms.

use std::fmt;

use crate::Histogram;

/// Width of the longest bar, in characters.
const MAX_BAR_WIDTH: u64 = 40;

/// A chart that shows named histograms one below the other.
#[derive(Debug, Clone, Default)]
pub struct AsciiChart {
    series: Vec<(String, Histogram)>,
}

impl AsciiChart {
    /// Creates an empty chart.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a histogram.
    #[must_use]
    pub fn add(mut self, name: impl Into<String>, histogram: Histogram) -> Self {
        self.series.push((name.into(), histogram));
        self
    }

    /// Returns a displayable chart with one bar per non-empty bucket.
    pub fn detailed(&self) -> Bars<'_> {
        Bars(self)
    }
}

/// A displayable bar chart, created by [`AsciiChart::detailed`].
#[derive(Debug)]
pub struct Bars<'a>(&'a AsciiChart);

impl fmt::Display for Bars<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, histogram) in &self.0.series {
            writeln!(f, "{name}: {}", histogram.percentile_stats())?;
            let max_count = histogram.buckets().map(|(_, count)| count).max().unwrap_or(1);
            for (lower_bound, count) in histogram.buckets() {
                let bar =
                    (u128::from(count) * u128::from(MAX_BAR_WIDTH)).div_ceil(u128::from(max_count));
                let bar = "#".repeat(usize::try_from(bar).unwrap_or(0));
                writeln!(f, "{lower_bound:>20} {bar} {count}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_shows_each_series() {
        let mut histogram = Histogram::new();
        histogram.record_n(1, 40);
        histogram.record(5);
        let chart = AsciiChart::new().add("a", histogram).add("b", Histogram::new());
        let text = chart.detailed().to_string();
        let lines: Vec<_> = text.lines().collect();
        assert!(lines[0].starts_with("a: 41 values, p1 1, "), "{}", lines[0]);
        assert!(lines[1].ends_with(&format!(" 1 {} 40", "#".repeat(40))), "{}", lines[1]);
        assert!(lines[2].ends_with(" 5 # 1"), "{}", lines[2]);
        assert!(lines[3].starts_with("b: 0 values"), "{}", lines[3]);
    }
}
