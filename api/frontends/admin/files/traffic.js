// Renders live charts of the whole cluster's traffic. Their history starts when the page is opened.

import { renderChart } from "./chart.js";
import { $, setText, show } from "./elements.js";
import { compact, count, formatDuration, formatLatency, size } from "./format.js";
import { unreported } from "./groups.js";

// The time axis grows from the minimum to the maximum as samples arrive.
const MIN_SPAN_MS = 60_000;
const MAX_SPAN_MS = 600_000;

const rate = (name, field) => ({ name, value: ({ traffic }) => traffic && traffic[field] / traffic.window_seconds });
const CHARTS = [
  {
    title: "Messages per second",
    format: compact,
    lines: [
      rate("Accepted", "accepted"),
      rate("Delivered", "delivered"),
      rate("Acknowledged", "acknowledged"),
      rate("Rejected", "rejected"),
      rate("Expired", "expired"),
    ],
  },
  {
    title: "Time to accept a message",
    format: formatLatency,
    lines: [
      { name: "Median", value: ({ traffic }) => traffic?.latency_p50_us },
      { name: "99th percentile", value: ({ traffic }) => traffic?.latency_p99_us },
    ],
  },
  {
    title: "Waiting messages",
    format: compact,
    lines: [{ name: "Messages", value: ({ backlog }) => backlog?.messages }],
    notes: [
      { name: "Size", value: ({ backlog }) => backlog?.bytes, format: size },
      {
        name: "Oldest",
        value: ({ backlog }) => (backlog?.messages ? backlog.oldest_age_seconds : null),
        format: formatDuration,
      },
    ],
  },
  {
    title: "Connections",
    format: compact,
    lines: [{ name: "Connected clients", value: ({ traffic }) => traffic?.connections }],
  },
];

// The samples of the last MAX_SPAN_MS, oldest first.
let samples = [];
// The pointer's position in a chart, from 0 (left) to 1 (right), or null if it is outside.
let pointer = null;

function render() {
  const end = samples.at(-1).time;
  const start = Math.min(samples[0].time, end - MIN_SPAN_MS);
  const pointedAt = pointer === null ? Infinity : start + pointer * (end - start);
  const selected = samples.findLast(({ time }) => time <= pointedAt) ?? samples[0];
  show($("#charts"), ...CHARTS.map((chart) => renderChart(chart, samples, { start, end, selected })));
}

// Returns a sentence that names the parts of the cluster that the charts leave out.
function describeGaps(status) {
  const { nodes: missingNodes, shards: missingShards } = unreported(status);
  const gaps = [
    missingNodes && `the traffic of ${count(missingNodes, "node")}`,
    missingShards && `the waiting messages of ${count(missingShards, "shard")}`,
  ].filter(Boolean);
  return gaps.length ? `Not included: ${gaps.join(" and ")}.` : "";
}

export function showTraffic(status) {
  // Unlike the wall clock, this clock never jumps.
  const time = performance.now();
  samples = samples.filter((sample) => sample.time >= time - MAX_SPAN_MS);
  samples.push({ time, traffic: status.traffic, backlog: status.backlog });
  setText($("#traffic-gaps"), describeGaps(status));
  render();
}

// While the pointer is over a chart, all legends show the values at that time.
export function watchTraffic() {
  const point = (position) => {
    if (position === pointer) return;
    pointer = position;
    render();
  };
  $("#charts").onpointermove = ({ target, clientX }) => {
    const box = target.closest("svg")?.getBoundingClientRect();
    point(box ? (clientX - box.left) / box.width : null);
  };
  $("#charts").onpointerleave = () => point(null);
}
