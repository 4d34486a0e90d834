// Renders a line chart of samples over time.

import { element } from "./elements.js";
import { formatDuration } from "./format.js";

// The size of the SVG's coordinate system. The style sheet stretches it to the available space.
const [WIDTH, HEIGHT] = [1000, 100];
// A line is interrupted if two samples are further apart than this, as after a failed request.
const MAX_GAP_MS = 10_000;

function svg(name, attributes, ...children) {
  const created = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) created.setAttribute(key, value);
  created.append(...children);
  return created;
}

// Returns the top of the vertical axis: a round number, whose half is round too.
function axisMaximum(highest) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(highest, 1)));
  return [2, 4, 6, 8, 10].map((factor) => factor * magnitude).find((top) => top >= highest);
}

// Returns the SVG path through `points`, which are { time, value }. A null value leaves a gap.
function linePath(points, x, y) {
  const segments = points.map(({ time, value }, index) => {
    if (value === null) return "";
    const previous = points[index - 1];
    const position = `${x(time).toFixed(1)} ${y(value).toFixed(1)}`;
    // The empty segment `h0` makes a single point visible.
    return previous && previous.value !== null && time - previous.time <= MAX_GAP_MS
      ? `L${position}`
      : `M${position}h0`;
  });
  return segments.join("");
}

// A chart is { title, format, lines, notes }. Each line and each note is { name, value }, where
// `value` reads a number from a sample. A note is not plotted and has its own `format`. The chart
// spans the times from `start` to `end`, and its legend shows the sample `selected`.
export function renderChart({ title, format, lines, notes = [] }, samples, { start, end, selected }) {
  const series = lines.map(({ value }) =>
    samples.map((sample) => ({ time: sample.time, value: value(sample) ?? null })),
  );
  const top = axisMaximum(Math.max(0, ...series.flat().map(({ value }) => value ?? 0)));
  const x = (time) => ((time - start) / (end - start)) * WIDTH;
  const y = (value) => HEIGHT - (value / top) * HEIGHT;

  const paths = series.map((points, index) => svg("path", { d: linePath(points, x, y), "data-line": index }));
  const grid = [0, HEIGHT / 2, HEIGHT].map((height) => `M0 ${height}H${WIDTH}`).join("");
  const cursor = selected === samples.at(-1) ? "" : `M${x(selected.time)} 0V${HEIGHT}`;
  const plot = svg(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none" },
    svg("path", { d: grid, class: "grid" }),
    svg("path", { d: cursor, class: "cursor" }),
    // The first line is drawn last, so that it is on top.
    ...paths.reverse(),
  );
  const labels = (className, texts) => element("div", "", className, ...texts.map((text) => element("span", text)));
  const area = element(
    "div",
    "",
    "plot",
    labels("y-axis", [format(top), format(top / 2), "0"]),
    plot,
    labels("x-axis", [`${formatDuration((end - start) / 1000)} ago`, "now"]),
  );
  // The legend has the same information as text.
  area.ariaHidden = "true";

  const legend = [...lines, ...notes].map((entry, index) => {
    const value = entry.value(selected) ?? null;
    const item = element(
      "li",
      `${entry.name} `,
      "",
      element("b", value === null ? "–" : (entry.format ?? format)(value)),
    );
    if (index < lines.length) item.dataset.line = index;
    return item;
  });
  return element("figure", "", "chart", element("figcaption", title), area, element("ul", "", "", ...legend));
}
