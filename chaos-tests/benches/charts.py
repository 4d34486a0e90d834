#!/usr/bin/env python3
"""Draws the charts of docs/design/benchmarks.md from results.toml and comparison.toml.

Usage: chaos-tests/benches/charts.py

Requires Python 3.11 and matplotlib. The charts are written to docs/images.
"""

import statistics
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
    for row, rates in enumerate(workloads.values()):
        median = statistics.median(rates)
        axes.barh(row, median, height=0.55, color=BLUE, alpha=0.45)
        axes.plot(rates, [row] * len(rates), "o", color=BLUE, markersize=5)
        axes.text(max(rates) + 300, row, f"{round(median, -2):,}", va="center", weight="bold")
    axes.set_yticks(range(len(workloads)), [name.replace("s, ", "s,\n") for name in workloads])
    axes.invert_yaxis()
    axes.margins(x=0.15)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.locator_params(axis="x", nbins=4)
    axes.set_xlabel("Messages per second (bar: median, dots: runs)")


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


def save(figure, name):
    path = IMAGES / f"benchmark-{name}.svg"
    figure.savefig(path, transparent=True, metadata={"Date": None, "Creator": None})


def main():
    results = tomllib.loads((HERE / "results.toml").read_text())
    plt.rcParams.update(STYLE)
    for draw in throughput, latency, failover:
        figure, axes = plt.subplots(figsize=(7.5, 3), layout="constrained")
        draw(axes, results[draw.__name__])
        save(figure, draw.__name__)
    save(comparison(tomllib.loads((HERE / "comparison.toml").read_text())), "comparison")


if __name__ == "__main__":
    main()
