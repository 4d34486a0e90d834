//! Charts over the time of a run, as HTML fragments that `page.css` styles.
//!
//! Each chart is an SVG image that stretches to the page's width. Its labels are HTML, so that they
//! stay readable on a phone. A missing value is `None`, and is drawn as a gap.

use std::ops::Range;

use crate::text::escape;

/// The size of a chart in its own coordinates.
const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 100.0;
/// The minimum width of a band or a step, so that a short one is visible on a phone.
const MIN_WIDTH: f64 = 3.0;
/// The maximum number of steps on the time axis, whose labels must fit on a phone.
const MAX_TIME_STEPS: u64 = 5;
/// Round steps of the time axis, in seconds. Longer steps are whole days.
const TIME_STEPS: [u64; 16] =
    [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 7_200, 21_600, 43_200];
const SECONDS_PER_DAY: u64 = 86_400;
/// The distances at which the numbers of two marks do not overlap on a narrow and on a wide page,
/// in percent of the chart's width.
const NARROW_MARK_DISTANCE: f64 = 8.0;
const WIDE_MARK_DISTANCE: f64 = 3.0;

/// The time axis and the annotations that all charts of a run share.
pub(super) struct TimeAxis<'a> {
    pub(super) duration_ms: u64,
    /// The time that each value of a line covers.
    pub(super) interval_ms: u64,
    /// The periods that are shaded, in milliseconds.
    pub(super) outages: Vec<Range<u64>>,
    /// The time in milliseconds and the description of each mark.
    pub(super) marks: Vec<(u64, &'a str)>,
}

/// An entry of a legend.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Key<'a> {
    pub(super) name: &'a str,
    /// The CSS class that selects the color and the dash pattern.
    pub(super) class: &'a str,
}

/// One line of a chart, with one value for each interval.
pub(super) struct Line<'a> {
    pub(super) key: Key<'a>,
    pub(super) values: Vec<Option<f64>>,
}

impl TimeAxis<'_> {
    /// Returns the horizontal position of a moment.
    fn x(&self, at_ms: u64) -> f64 {
        (at_ms as f64 / self.duration_ms.max(1) as f64).min(1.0) * WIDTH
    }

    fn percent(&self, at_ms: u64) -> f64 {
        self.x(at_ms) / WIDTH * 100.0
    }

    /// Returns the round times that have a label and a grid line, in milliseconds.
    fn ticks(&self) -> impl Iterator<Item = u64> {
        let min_step = self.duration_ms.div_ceil(1000 * MAX_TIME_STEPS);
        let step = TIME_STEPS.into_iter().find(|step| *step >= min_step);
        let step_ms = 1000 * step.unwrap_or(min_step.next_multiple_of(SECONDS_PER_DAY));
        (0..=self.duration_ms / step_ms).map(move |index| index * step_ms)
    }

    /// Returns the labels of the time axis.
    pub(super) fn time_labels(&self) -> String {
        let label =
            |ms| format!("<span style=\"left:{:.1}%\">{}</span>", self.percent(ms), stopwatch(ms));
        format!("<div class=\"axis\">{}</div>", self.ticks().map(label).collect::<String>())
    }

    /// Returns the numbers of the marks, as links to the ids `mark-1`, `mark-2` and so on. A number
    /// is left out if it would cover an earlier one.
    pub(super) fn mark_labels(&self) -> String {
        let (mut html, mut last_wide, mut last_narrow) = (String::new(), f64::MIN, f64::MIN);
        for (number, (at_ms, text)) in (1..).zip(&self.marks) {
            let left = self.percent(*at_ms);
            if left < last_wide + WIDE_MARK_DISTANCE {
                continue;
            }
            last_wide = left;
            let class = if left < last_narrow + NARROW_MARK_DISTANCE {
                "mark wide-only"
            } else {
                last_narrow = left;
                "mark"
            };
            html += &format!(
                "<a class=\"{class}\" href=\"#mark-{number}\" style=\"left:{left:.1}%\" \
                 title=\"{}\">{number}</a>",
                escape(text)
            );
        }
        format!("<div class=\"marks\">{html}</div>")
    }

    /// Returns a line chart whose vertical axis starts at 0. `format` adds the unit to a value.
    pub(super) fn chart(
        &self,
        title: &str,
        lines: &[Line<'_>],
        format: fn(f64) -> String,
    ) -> String {
        let max = lines.iter().flat_map(|line| &line.values).flatten().copied().reduce(f64::max);
        let top = round_up(max.unwrap_or(0.0));
        let vertical = |at_ms| format!("M{:.1} 0V{HEIGHT}", self.x(at_ms));
        let horizontal = [0.0, HEIGHT / 2.0, HEIGHT].map(|y| format!("M0 {y}H{WIDTH}"));
        let mut svg = path("grid", self.ticks().map(vertical).chain(horizontal).collect());
        svg.extend(self.outages.iter().map(|outage| self.band("outage", outage.clone())));
        svg += &path("marker", self.marks.iter().map(|(at_ms, _)| vertical(*at_ms)).collect());
        svg.extend(lines.iter().map(|line| path(line.key.class, self.steps(&line.values, top))));
        let summary = max.map_or("no data".to_owned(), |max| format!("maximum {}", format(max)));
        let scale = [top, top / 2.0, 0.0].map(|value| format!("<span>{}</span>", format(value)));
        format!(
            "<figure><figcaption><b>{title}</b>{}</figcaption><div class=\"plot\">\
             <div class=\"scale\" aria-hidden=\"true\">{}</div>{}</div></figure>",
            legend("line", lines.iter().map(|line| line.key)),
            scale.concat(),
            image("chart", &format!("{title}, {summary}"), &svg),
            title = escape(title),
        )
    }

    /// Returns the path of a line, which has one piece for each series of known values.
    fn steps(&self, values: &[Option<f64>], top: f64) -> String {
        let (mut path, mut is_drawing) = (String::new(), false);
        for (index, value) in (0..).zip(values) {
            if let Some(value) = value {
                let y = HEIGHT * (1.0 - value / top);
                let [left, right] = [index, index + 1].map(|at| self.x(at * self.interval_ms));
                path += &if is_drawing {
                    format!("V{y:.1}H{right:.1}")
                } else {
                    format!("M{:.1} {y:.1}H{right:.1}", left.min(right - MIN_WIDTH))
                };
            }
            is_drawing = value.is_some();
        }
        path
    }

    /// Returns a strip that shows the state in each interval. `keys` are all possible states.
    pub(super) fn strip(
        &self,
        title: &str,
        keys: &[Key<'_>],
        states: &[Option<Key<'_>>],
    ) -> String {
        let (mut svg, mut start_ms) = (String::new(), 0);
        for period in states.chunk_by(|a, b| a == b) {
            let end_ms = start_ms + period.len() as u64 * self.interval_ms;
            svg.extend(period[0].map(|key| self.band(key.class, start_ms..end_ms)));
            start_ms = end_ms;
        }
        let unknown = Key { name: "No data", class: "unknown" };
        format!(
            "<figure><figcaption><b>{}</b>{}</figcaption><div class=\"plot\">{}</div></figure>",
            escape(title),
            legend("area", keys.iter().copied().chain([unknown])),
            image("strip", title, &svg),
        )
    }

    fn band(&self, class: &str, period_ms: Range<u64>) -> String {
        let left = self.x(period_ms.start);
        let width = (self.x(period_ms.end) - left).max(MIN_WIDTH);
        format!(
            "<rect class=\"{class}\" x=\"{left:.1}\" width=\"{width:.1}\" height=\"{HEIGHT}\"/>"
        )
    }
}

/// Returns a legend. `shape` is the CSS class of its symbols: `line` or `area`.
pub(super) fn legend<'a>(shape: &str, keys: impl IntoIterator<Item = Key<'a>>) -> String {
    let entry = |Key { name, class }| {
        format!("<span class=\"key\"><i class=\"{shape} {class}\"></i>{}</span>", escape(name))
    };
    keys.into_iter().map(entry).collect()
}

/// Formats a number with at most 3 decimal places.
pub(super) fn format_number(value: f64) -> String {
    ((value * 1000.0).round() / 1000.0).to_string()
}

/// Returns the time since the start as on a stopwatch, such as `2:05`.
pub(super) fn stopwatch(ms: u64) -> String {
    match ms / 1000 {
        seconds @ ..3600 => format!("{}:{:02}", seconds / 60, seconds % 60),
        seconds => format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60),
    }
}

/// Returns the top of a vertical axis: a round number of at least `max`, whose half is also round.
fn round_up(max: f64) -> f64 {
    if max <= 0.0 {
        return 2.0;
    }
    let power = 10f64.powf(max.log10().floor()).max(0.01);
    let tops = [1.0, 2.0, 3.0, 4.0, 6.0, 8.0].map(|factor| factor * power);
    tops.into_iter().find(|top| *top >= max).unwrap_or(10.0 * power)
}

fn path(class: &str, commands: String) -> String {
    format!("<path class=\"{class}\" d=\"{commands}\"/>")
}

fn image(class: &str, description: &str, content: &str) -> String {
    format!(
        "<svg class=\"{class}\" role=\"img\" aria-label=\"{}\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" \
         preserveAspectRatio=\"none\">{content}</svg>",
        escape(description)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn axis(duration_ms: u64) -> TimeAxis<'static> {
        TimeAxis { duration_ms, interval_ms: 1_000, outages: Vec::new(), marks: Vec::new() }
    }

    #[test]
    fn missing_value_is_a_gap_and_zero_is_not() {
        let path = axis(5_000).steps(&[None, Some(4.0), Some(0.0), None, Some(2.0)], 4.0);
        assert_eq!(path, "M200.0 0.0H400.0V100.0H600.0M800.0 50.0H1000.0");
    }

    #[test]
    fn axes_have_round_labels_for_short_and_long_runs() {
        assert_eq!(
            [0.0, 0.25, 57.0, 100.0, 4_800.0].map(round_up).map(format_number),
            ["2", "0.3", "60", "100", "6000"]
        );
        let labels = |seconds: u64| Vec::from_iter(axis(1000 * seconds).ticks().map(stopwatch));
        assert_eq!(labels(0), ["0:00"]);
        assert_eq!(labels(31), ["0:00", "0:10", "0:20", "0:30"]);
        assert_eq!(labels(7 * SECONDS_PER_DAY), ["0:00", "48:00:00", "96:00:00", "144:00:00"]);
    }

    #[test]
    fn numbers_of_close_marks_do_not_overlap() {
        let marks = [0, 10, 50, 90].map(|at_ms| (at_ms, "kill")).into();
        let html = TimeAxis { marks, ..axis(1_000) }.mark_labels();
        assert!(html.contains("\"mark\" href=\"#mark-1\"") && !html.contains("#mark-2"), "{html}");
        assert!(html.contains("wide-only\" href=\"#mark-3\""), "{html}");
        assert!(html.contains("\"mark\" href=\"#mark-4\""), "{html}");
    }
}
