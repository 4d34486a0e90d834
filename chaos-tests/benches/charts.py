#!/usr/bin/env python3
"""Draws the charts of the documentation.

Usage:
  chaos-tests/benches/charts.py              The benchmarks, from results.toml and comparison.toml
  chaos-tests/benches/charts.py REPORT.json  The soak test, from the report of `chaos run`

Requires Python 3.11 and matplotlib. The charts are written to docs/images.
"""

import json
import math
import sys
import tomllib
from pathlib import Path

import matplotlib.pyplot as plt

HERE = Path(__file__).resolve().parent
IMAGES = HERE.parent.parent / "docs/images"
# The charts have no background. These colors are readable on both light and dark pages.
GRAY, BLUE, ORANGE = "#7b828c", "#3987e5", "#d9730d"
SYSTEMS = {
    "Heliograph": {"color": BLUE},
    "NATS, no fsync": {"color": ORANGE},
    "NATS, fsync": {"color": "#1baf7a"},
    "RabbitMQ": {"color": GRAY},
    # This bar is hollow because it shows a different workload.
    "NATS, no fsync, shared consumer": {"fill": False, "edgecolor": ORANGE, "hatch": "///"},
}
NODE_COLORS = [BLUE, ORANGE, "#1baf7a", "#b06fd6", GRAY]
# The panels of the soak chart: the field of a node's sample, the label and the size of the unit.
SOAK_PANELS = [
    ("memory", "Memory (MiB)", 2**20),
    ("disk", "Disk (MiB)", 2**20),
    ("open_fds", "Open files", 1),
    ("tasks", "Tasks", 1),
    ("latency_micros", "Mean latency (ms)", 1000),
]
STYLE = {
    "axes.edgecolor": GRAY,
    "axes.labelcolor": GRAY,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "font.size": 11,
    "grid.alpha": 0.25,
    "grid.color": GRAY,
    "text.color": GRAY,
    "xtick.color": GRAY,
    "ytick.color": GRAY,
    # Keep text as text, and generate the same element ids on every run.
    "svg.fonttype": "none",
    "svg.hashsalt": "heliograph",
}


def throughput(axes, workloads):
    names = [name.replace("s, ", "s,\n") for name in workloads]
    bars = axes.barh(names, workloads.values(), height=0.55, color=BLUE)
    axes.bar_label(bars, [f"{round(rate, -2):,}" for rate in workloads.values()], padding=4)
    axes.invert_yaxis()
    axes.margins(x=0.15)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.locator_params(axis="x", nbins=4)
    axes.set_xlabel("Messages per second")


def latency(axes, sweep):
    for name, color in ("p99", ORANGE), ("p50", BLUE):
        values = sweep[f"{name}_ms"]
        axes.plot(sweep["rate"], values, "o-", color=color)
        end = sweep["rate"][-1], values[-1]
        axes.annotate(name, end, (8, -4), textcoords="offset points", color=color, weight="bold")
    axes.set_ylim(bottom=0)
    axes.margins(x=0.08)
    axes.set_xlim(left=0)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.grid(axis="y")
    axes.set(xlabel="Messages per second", ylabel="Send to delivery (ms)")


def failover(axes, kills):
    numbers = range(1, len(kills["recovery_ms"]) + 1)
    axes.bar_label(axes.bar(numbers, kills["recovery_ms"], color=BLUE), padding=2)
    axes.set(xticks=numbers, xlabel="Kill number", ylabel="Recovery time (ms)")


def comparison_panel(axes, rows, title):
    """Draws one group of bars for each row, with one bar for each system."""
    position, ticks = 0, []
    for systems in rows.values():
        ticks.append(position + (len(systems) - 1) / 2)
        for system, result in systems.items():
            axes.barh(position, result["median"], height=0.85, label=system, **SYSTEMS[system])
            axes.plot(result["range"], [position] * 2, color=GRAY, linewidth=1)
            digits = 1 if result["median"] < 100 and result["median"] % 1 else 0
            text = f"{result['median']:,.{digits}f}" + " †" * result.get("fell_behind", False)
            end = result["range"][1], position
            axes.annotate(text, end, (4, 0), textcoords="offset points", va="center", size=9)
            position += 1
        position += 0.8
    axes.set_yticks(ticks, [name.replace(", ", ",\n", 1) for name in rows], size=10)
    axes.set(xticks=[], ylim=(position - 1, -0.8))
    axes.margins(x=0.2)
    axes.spines.bottom.set_visible(False)
    axes.set_title(title, loc="left", size=10, weight="bold")


def comparison(results):
    smaller = ["Latency in ms", "Failover in ms", "Memory per node in MiB"]
    figure, panels = plt.subplot_mosaic(
        [["Messages per second", group] for group in smaller],
        figsize=(9, 6.5),
        width_ratios=[3, 2],
        height_ratios=[2, 1, 2],
        layout="constrained",
    )
    for group, axes in panels.items():
        better = "lower" if group in smaller else "higher"
        comparison_panel(axes, results[group], f"{group}\n({better} is better)")
    bars, systems = panels["Messages per second"].get_legend_handles_labels()
    legend = dict(zip(systems, bars))
    figure.legend(legend.values(), legend, loc="outside upper center", ncols=3, frameon=False)
    return figure


def soak(timeline):
    """Draws one line per node in each panel. The periods without traffic are shaded."""
    samples = timeline["samples"]
    minutes = [number * timeline["interval_ms"] / 60_000 for number in range(len(samples))]
    is_idle = [sample["accepted"] == 0 for sample in samples]
    nodes = sorted({node for sample in samples for node in sample.get("nodes", {})})
    figure = plt.figure(figsize=(8, 9), layout="constrained")
    panels = figure.subplots(len(SOAK_PANELS), sharex=True)
    for axes, (field, label, unit) in zip(panels, SOAK_PANELS):
        for node, color in zip(nodes, NODE_COLORS, strict=True):
            values = [sample.get("nodes", {}).get(node, {}).get(field) for sample in samples]
            values = [math.nan if value is None else value / unit for value in values]
            axes.plot(minutes, values, color=color, linewidth=1, label=f"Node {node}")
        shade = {"transform": axes.get_xaxis_transform(), "color": GRAY, "alpha": 0.2, "lw": 0}
        axes.fill_between(minutes, 0, 1, is_idle, **shade)
        axes.set(ylabel=label, xlim=(0, minutes[-1]), ylim=(0, None))
        axes.grid(axis="y")
    # A partition raises the latency 100-fold, which would flatten the rest of a linear chart.
    panels[-1].set(ylim=(1, None), yscale="log")
    panels[-1].yaxis.set_major_formatter("{x:,.0f}")
    panels[-1].set_xlabel("Minutes (shaded: no messages sent)")
    legend = panels[0].get_legend_handles_labels()
    figure.legend(*legend, loc="outside upper center", ncols=len(nodes), frameon=False)
    return figure


def save(figure, name):
    path = IMAGES / f"{name}.svg"
    figure.savefig(path, transparent=True, metadata={"Date": None, "Creator": None})


def main():
    plt.rcParams.update(STYLE)
    if len(sys.argv) > 1:
        save(soak(json.loads(Path(sys.argv[1]).read_text())["timeline"]), "soak")
        return
    results = tomllib.loads((HERE / "results.toml").read_text())
    for draw in throughput, latency, failover:
        figure, axes = plt.subplots(figsize=(7.5, 3), layout="constrained")
        draw(axes, results[draw.__name__])
        save(figure, f"benchmark-{draw.__name__}")
    save(comparison(tomllib.loads((HERE / "comparison.toml").read_text())), "benchmark-comparison")


if __name__ == "__main__":
    main()
