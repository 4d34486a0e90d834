//! Draws the dashboard. On a small terminal, the charts shrink first, and tables lose their last
//! columns.

use std::{ops::Range, time::Duration};

use heliograph_cluster_api::admin::ClusterHealth;
use ratatui::{
    Frame,
    layout::{
        Constraint::{Fill, Length},
        Layout, Rect,
    },
    style::{Style, Stylize as _},
    text::{Line, Span},
    widgets::{Paragraph, RenderDirection, Sparkline},
};
use tokio::time::Instant;

use super::{
    charts::{self, Reading},
    dashboard::{Dashboard, Tab},
    tables::{self, Row, Severity, Sort},
};
use crate::cli::console::{plural, sanitize};

/// A status that is older than this is marked as outdated. A request takes up to 3 s while a node
/// is down.
const OUTDATED_AFTER: Duration = Duration::from_secs(6);
/// Minimum width of a chart, which fits its longest line of text and a gap.
const MIN_CHART_WIDTH: u16 = 24;
/// Maximum height of a chart: two lines of text and four lines of bars.
const MAX_CHART_HEIGHT: u16 = 6;
/// The space between two columns.
const GAP: &str = "  ";
/// The help line, from the longest version to the shortest.
const HELP: [&str; 3] = [
    "q quit  Tab next list  ↑↓ PgUp PgDn scroll  ←→ sort column  r reverse",
    "q quit  Tab list  ↑↓ scroll  ←→ r sort",
    "q quit  Tab ↑↓ ←→ r",
];

pub(super) fn draw(frame: &mut Frame<'_>, dashboard: &mut Dashboard, now: Instant) {
    let area = frame.area();
    let per_row = [6, 3, 2].into_iter().find(|count| count * MIN_CHART_WIDTH <= area.width);
    let per_row = per_row.unwrap_or(1);
    // The charts get at most half of the lines that the header and the help line leave.
    let chart_height = (area.height.saturating_sub(6) / 2 / (6 / per_row)).min(MAX_CHART_HEIGHT);
    let charts_height = chart_height * (6 / per_row) + u16::from(chart_height > 0);
    let heights = [Length(1), Length(1), Length(charts_height), Length(1), Fill(1), Length(1)];
    let [header, banner, charts, tabs, list, help] = Layout::vertical(heights).areas(area);

    let age = now.saturating_duration_since(dashboard.received_at);
    let is_outdated = dashboard.error.is_some() || age > OUTDATED_AFTER;
    frame.render_widget(header_line(dashboard, is_outdated.then_some(age)), header);
    frame.render_widget(banner_line(dashboard), banner);
    for (reading, index) in charts::readings(&dashboard.status).into_iter().zip(0..) {
        let width = charts.width / per_row;
        let (x, y) = (index % per_row * width, charts.y + index / per_row * chart_height);
        let chart = Rect::new(x, y, width.saturating_sub(2), chart_height).intersection(charts);
        let values = dashboard.history.iter().map(|sample| sample[usize::from(index)]);
        draw_chart(frame, chart, reading, values);
    }
    let position = match dashboard.tab {
        Tab::Nodes => draw_table(frame, list, tables::node_rows(&dashboard.status), dashboard),
        Tab::Shards => draw_table(frame, list, tables::shard_rows(&dashboard.status), dashboard),
        Tab::Problems => draw_problems(frame, list, dashboard),
    };
    frame.render_widget(tab_line(dashboard, position), tabs);
    if is_outdated {
        frame.buffer_mut().set_style(charts.union(list), Style::new().dim());
    }
    let fitting = HELP.into_iter().find(|text| text.chars().count() <= help.width.into());
    frame.render_widget(fitting.unwrap_or("q quit").dim(), help);
}

fn severity_style(severity: Severity) -> Style {
    match severity {
        Severity::Critical => Style::new().red().bold(),
        Severity::Warning => Style::new().yellow(),
        Severity::Info => Style::new().cyan(),
        Severity::Healthy => Style::new(),
    }
}

/// Returns the first line. `outdated_for` is the age of the status if it is no longer current.
fn header_line(dashboard: &Dashboard, outdated_for: Option<Duration>) -> Line<'static> {
    let status = &dashboard.status;
    let health = match (outdated_for, status.health) {
        (Some(age), _) => format!(" no response for {} ", charts::format_age(age.as_secs())).red(),
        (None, ClusterHealth::Healthy) => " healthy ".green(),
        (None, ClusterHealth::Degraded) => " degraded ".yellow(),
        (None, ClusterHealth::Unavailable) => " unavailable ".red(),
    };
    let nodes = plural(status.nodes.len(), "node");
    let shards = plural(status.groups.len().saturating_sub(1), "shard");
    let source =
        format!("cluster {:.8}, reported by node {}", status.cluster_id, status.reported_by);
    let size = format!(" {nodes}, {shards}{GAP}");
    Line::from(vec![health.reversed().bold(), size.into(), sanitize(&source).dim()])
}

/// Returns the second line, which shows the most urgent problem.
fn banner_line(dashboard: &Dashboard) -> Line<'static> {
    match (&dashboard.error, dashboard.status.reasons.as_slice()) {
        (Some(error), _) => sanitize(&format!("Retrying: {error}")).red().into(),
        (None, []) => Line::default(),
        (None, [reason]) => sanitize(reason).yellow().into(),
        (None, [reason, rest @ ..]) => {
            sanitize(&format!("{reason} (and {} more)", rest.len())).yellow().into()
        }
    }
}

/// Draws a chart's current value above its history. `values` starts with the newest value.
fn draw_chart(
    frame: &mut Frame<'_>,
    area: Rect,
    reading: Reading,
    values: impl Iterator<Item = Option<u64>>,
) {
    // With little space, the bars are more useful than the details.
    let heights = [Length(1), Length((area.height > 2).into()), Fill(1)];
    let [title, detail, bars] = Layout::vertical(heights).areas(area);
    let text = vec![format!("{} ", reading.title).into(), reading.text.bold()];
    frame.render_widget(Line::from(text), title);
    frame.render_widget(reading.detail.dim(), detail);
    let values: Vec<_> = values.take(bars.width.into()).collect();
    // Raise all bars by the smallest step, so that a value of 0 differs from a gap.
    let steps = u64::from(bars.height) * 8;
    let max = values.iter().flatten().copied().max().unwrap_or(0).max(1);
    let scale = |value: u64| 1 + value.saturating_mul(steps.saturating_sub(1)) / max;
    let chart = Sparkline::default().data(values.into_iter().map(|value| value.map(scale)));
    frame.render_widget(chart.max(steps).direction(RenderDirection::RightToLeft).cyan(), bars);
}

fn tab_line(dashboard: &Dashboard, position: String) -> Line<'static> {
    let problems = format!(" 3 Problems ({}) ", dashboard.status.reasons.len());
    let titles = [" 1 Nodes ".to_owned(), " 2 Shards ".to_owned(), problems];
    let tabs = titles.into_iter().zip(Tab::ALL).map(|(title, tab)| match tab == dashboard.tab {
        true => title.reversed().bold(),
        false => Span::from(title),
    });
    tabs.chain([format!(" {position}").dim()]).collect()
}

/// Limits the scroll position to a list of `len` rows, of which `height` fit on the screen. Returns
/// the visible rows, and a description of them if some rows are hidden.
fn scroll(dashboard: &mut Dashboard, len: usize, height: u16) -> (Range<usize>, String) {
    let height = usize::from(height);
    dashboard.page_rows = height.max(1);
    let offset = &mut dashboard.list().offset;
    *offset = len.saturating_sub(height).min(*offset);
    let visible = *offset..len.min(*offset + height);
    let position = match visible.len() < len && !visible.is_empty() {
        true => format!("{}-{} of {len}", visible.start + 1, visible.end),
        false => String::new(),
    };
    (visible, position)
}

/// Draws the visible rows of a table, and returns a description of the scroll position.
fn draw_table(
    frame: &mut Frame<'_>,
    area: Rect,
    mut rows: Vec<Row>,
    dashboard: &mut Dashboard,
) -> String {
    let (titles, sort) = (dashboard.tab.columns(), dashboard.list().sort);
    sort.apply(&mut rows);
    let columns = fit_columns(titles, &rows, sort, area.width.into());
    let header = columns.iter().flat_map(|&(column, width)| {
        let title = Span::from(format!("{:<width$}", titles[column])).bold();
        [if column == sort.column { title.reversed() } else { title }, GAP.into()]
    });
    let (visible, position) = scroll(dashboard, rows.len(), area.height.saturating_sub(1));
    let lines = rows[visible].iter().map(|row| {
        let cell =
            |&(column, width): &(usize, usize)| format!("{:<width$}", row.cells[column].text);
        let cells: Vec<_> = columns.iter().map(cell).collect();
        Line::styled(cells.join(GAP), severity_style(row.severity))
    });
    let lines: Vec<Line<'_>> = [header.collect()].into_iter().chain(lines).collect();
    frame.render_widget(Paragraph::new(lines), area);
    position
}

/// Returns the index and width of each column that fits in `max_width`. The column by which the
/// table is sorted is always included.
fn fit_columns(titles: &[&str], rows: &[Row], sort: Sort, max_width: usize) -> Vec<(usize, usize)> {
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row.cells[column].text.chars().count());
        cells.fold(titles[column].len(), usize::max)
    };
    let mut columns: Vec<_> = (0..titles.len()).map(|column| (column, width(column))).collect();
    let total = |columns: &[(usize, usize)]| -> usize {
        columns.iter().map(|(_, width)| width + GAP.len()).sum()
    };
    while total(&columns) > max_width + GAP.len()
        && let Some(last) = columns.iter().rposition(|(it, _)| *it != 0 && *it != sort.column)
    {
        columns.remove(last);
    }
    columns
}

/// Draws the visible lines of the problem list, and returns a description of the scroll position.
fn draw_problems(frame: &mut Frame<'_>, area: Rect, dashboard: &mut Dashboard) -> String {
    let error = dashboard.error.iter().map(|error| format!("- {error}"));
    let mut problems: Vec<_> = error.chain(tables::problem_lines(&dashboard.status)).collect();
    if problems.is_empty() {
        problems.push("The cluster reports no problems.".to_owned());
    }
    let lines = problems.iter().flat_map(|line| wrap(&sanitize(line), area.width.into()));
    let lines: Vec<_> = lines.map(Line::from).collect();
    let (visible, position) = scroll(dashboard, lines.len(), area.height);
    frame.render_widget(Paragraph::new(lines[visible].to_vec()), area);
    position
}

/// Breaks `text` between words, and indents the continuation lines. `Paragraph` can wrap text too,
/// but does not return the number of lines, which scrolling needs.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let (mut lines, mut line) = (Vec::new(), String::new());
    for word in text.split_inclusive(' ') {
        let is_full = line.chars().count() + word.trim_end().chars().count() > width;
        if is_full && !line.trim().is_empty() {
            lines.push(std::mem::replace(&mut line, "  ".to_owned()));
        }
        line += word;
    }
    lines.push(line);
    lines
}
