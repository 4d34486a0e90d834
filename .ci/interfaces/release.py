"""Collects the facts about all interfaces of one release."""

import subprocess
import tomllib
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import references
import tour
from commands import command_facts
from dart_sdk import dart_facts
from dev_cluster import DevCluster
from facts import Facts
from openapi import openapi_facts
from python_sdk import python_facts
from recorder import Recorder
from typescript_sdk import typescript_facts

FROM_SOURCE: dict[str, Callable[[Path], Facts]] = {
    "chart-values": references.chart_facts,
    "configuration": references.configuration_facts,
    "dart-sdk": dart_facts,
    "exit-codes": references.exit_code_facts,
    "metrics": references.metric_facts,
    "python-sdk": python_facts,
    "settings": references.setting_facts,
    "typescript-sdk": typescript_facts,
    "websocket": references.websocket_facts,
}


@dataclass
class Release:
    """The facts about each interface, and the errors that kept other facts from being found."""

    version: str
    interfaces: dict[str, set[str]]
    errors: list[str] = field(default_factory=list)


def read_source(source: Path) -> Release:
    """Returns the interfaces that need no build."""
    manifest = tomllib.loads((source / "Cargo.toml").read_text())
    interfaces = {name: set(facts(source)) for name, facts in FROM_SOURCE.items()}
    return Release(manifest["workspace"]["package"]["version"], interfaces)


def add_programs(release: Release, binaries: Path, home: Path) -> None:
    """Adds the interfaces of the programs. Leaves their logs and a transcript in `home`."""
    cluster = DevCluster(binaries, home)
    run = Recorder(cluster)

    def visit(parts: list[tour.Part]) -> None:
        for part in parts:
            try:
                part(run)
            except (LookupError, TypeError, ValueError, OSError, subprocess.SubprocessError):
                release.errors.append(f"{traceback.format_exc(limit=2)}{run.transcript[-1]}")

    version = cluster.run(["heliograph", "--version"]).stdout.split()[1]
    if version != release.version:
        raise ValueError(f"{binaries} has version {version}, but the source is {release.version}")
    release.interfaces["commands"] = set(command_facts(binaries))
    with cluster.running():
        client, admin = cluster.openapi_documents()
        visit(tour.WHILE_RUNNING)
    visit(tour.WHILE_STOPPED)
    (home / "transcript.txt").write_text("\n\n".join(run.transcript))
    release.interfaces["client-api"] = set(openapi_facts(client))
    release.interfaces["admin-api"] = set(openapi_facts(admin))
    release.interfaces["command-output"] = run.facts


def unvisited_commands(release: Release) -> set[str]:
    """Returns the commands with JSON output that the tour does not run."""
    commands = (it for it in release.interfaces["commands"] if it.endswith("` `--output`"))
    visited = {fact.split("`")[1] for fact in release.interfaces["command-output"]}
    return {fact.split("`")[1] for fact in commands} - visited - tour.NOT_VISITED
