//! Renders a run's timeline as SVG: throughput and latency curves, with faults as colored bands.

use std::fmt::Write as _;

use super::time_series::{FaultSpan, TimeSeries};
use crate::svg::{self, escape, polyline};

/// The width of the image, in pixels.
const WIDTH: f64 = 1200.0;
/// The height of each of the two plots, in pixels.
const PLOT_HEIGHT: f64 = 220.0;
/// The left margin, which holds the axis labels.
const MARGIN_LEFT: f64 = 70.0;
/// The vertical space above, between and below the plots.
const GAP: f64 = 36.0;
/// The height of one row in the fault legend.
const ROW_HEIGHT: f64 = 14.0;
/// The maximum number of points per curve. Longer runs combine several seconds into one point.
const MAX_POINTS: usize = 1200;
/// The maximum number of faults in the legend.
const MAX_LISTED_FAULTS: usize = 60;
/// The colors of the fault bands, used in rotation.
const COLORS: [&str; 6] = ["#d62728", "#ff7f0e", "#9467bd", "#8c564b", "#e377c2", "#17a2b8"];

/// Renders the timeline as an SVG document.
pub(super) fn render(series: &TimeSeries, spans: &[FaultSpan]) -> String {
    let seconds = series.seconds.len().max(1) as f64;
    let listed = spans.len().min(MAX_LISTED_FAULTS);
    let top = [GAP, 2.0 * GAP + PLOT_HEIGHT];
    let legend_top = 3.0 * GAP + 2.0 * PLOT_HEIGHT;
    let height = legend_top + ROW_HEIGHT * (listed as f64 + 2.0);
    let x = |second: f64| MARGIN_LEFT + second / seconds * (WIDTH - MARGIN_LEFT - 20.0);
    let mut svg = svg::start(WIDTH, height);
    // Writing to a string cannot fail.
    for (i, span) in spans.iter().enumerate() {
        let color = COLORS[i % COLORS.len()];
        let (from, to) = (x(span.start.as_secs_f64()), x(span.end.as_secs_f64()));
        let _ = writeln!(
            svg,
            "<rect x=\"{from:.1}\" y=\"{}\" width=\"{:.1}\" height=\"{}\" fill=\"{color}\" \
             fill-opacity=\"{}\"><title>{}</title></rect>",
            top[0],
            (to - from).max(1.5),
            2.0 * PLOT_HEIGHT + GAP,
            if span.outcome == "installed" { "0.22" } else { "0.07" },
            escape(&span.label),
        );
    }
    let step = series.seconds.len().div_ceil(MAX_POINTS).max(1);
    let chunks =
        || series.seconds.chunks(step).enumerate().map(move |(i, c)| ((i * step) as f64, c));
    let mean = |sum: u32, count: usize| f64::from(sum) / count as f64;
    let accepted: Vec<_> =
        chunks().map(|(at, c)| (at, mean(c.iter().map(|s| s.accepted).sum(), c.len()))).collect();
    let delivered: Vec<_> =
        chunks().map(|(at, c)| (at, mean(c.iter().map(|s| s.delivered).sum(), c.len()))).collect();
    let max_value = |points: &[(f64, f64)]| points.iter().map(|(_, y)| *y).fold(1.0, f64::max);
    let scale = max_value(&accepted).max(max_value(&delivered));
    draw_axis(&mut svg, top[0], "messages per second", &format!("{scale:.0}"), "0");
    polyline(&mut svg, &delivered, "#7fb3d5", |(at, y)| {
        (x(at), top[0] + PLOT_HEIGHT * (1.0 - y / scale))
    });
    polyline(&mut svg, &accepted, "#1f4e9c", |(at, y)| {
        (x(at), top[0] + PLOT_HEIGHT * (1.0 - y / scale))
    });
    // Latency is plotted on a logarithmic scale from 1 ms to 60 s.
    let log = |ms: u32| (f64::from(ms.max(1)).log10() / 60_000f64.log10()).min(1.0);
    let worst = |f: fn(&super::time_series::SecondStats) -> u32| -> Vec<(f64, f64)> {
        chunks().map(|(at, c)| (at, log(c.iter().map(f).max().unwrap_or(0)))).collect()
    };
    draw_axis(&mut svg, top[1], "accept latency: p50 and max (log scale)", "60 s", "1 ms");
    polyline(&mut svg, &worst(|s| s.max_ms), "#e0a030", |(at, y)| {
        (x(at), top[1] + PLOT_HEIGHT * (1.0 - y))
    });
    polyline(&mut svg, &worst(|s| s.p50_ms), "#2c7a2c", |(at, y)| {
        (x(at), top[1] + PLOT_HEIGHT * (1.0 - y))
    });
    for part in 0..=10 {
        let second = seconds * f64::from(part) / 10.0;
        let y = legend_top - GAP + 14.0;
        let _ = writeln!(
            svg,
            "<text x=\"{:.1}\" y=\"{y}\" fill=\"#555\">{second:.0} s</text>",
            x(second) - 8.0
        );
    }
    draw_legend(&mut svg, spans, legend_top);
    svg::finish(svg)
}

/// Draws the legend, which lists each fault with its time and outcome.
fn draw_legend(svg: &mut String, spans: &[FaultSpan], legend_top: f64) {
    for (i, span) in spans.iter().take(MAX_LISTED_FAULTS).enumerate() {
        let y = legend_top + ROW_HEIGHT * (i as f64 + 1.0);
        let color = COLORS[i % COLORS.len()];
        let _ = writeln!(
            svg,
            "<text x=\"{MARGIN_LEFT}\" y=\"{y}\"><tspan fill=\"{color}\">■</tspan> {:.1} s: {} – {}</text>",
            span.start.as_secs_f64(),
            escape(&span.label),
            span.outcome,
        );
    }
}

fn draw_axis(svg: &mut String, top: f64, title: &str, max_label: &str, min_label: &str) {
    let bottom = top + PLOT_HEIGHT;
    let _ = writeln!(
        svg,
        "<text x=\"{MARGIN_LEFT}\" y=\"{}\" font-size=\"13\">{title}</text>\n\
         <line x1=\"{MARGIN_LEFT}\" y1=\"{bottom}\" x2=\"{}\" y2=\"{bottom}\" stroke=\"#888\"/>\n\
         <text x=\"{}\" y=\"{}\" text-anchor=\"end\" fill=\"#555\">{max_label}</text>\n\
         <text x=\"{}\" y=\"{bottom}\" text-anchor=\"end\" fill=\"#555\">{min_label}</text>",
        top - 8.0,
        WIDTH - 20.0,
        MARGIN_LEFT - 6.0,
        top + 10.0,
        MARGIN_LEFT - 6.0,
    );
}
