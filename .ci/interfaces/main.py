"""Compares the documented interfaces with the snapshots of earlier releases."""

import argparse
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from changelog import steps_after
from facts import find_breaks
from release import Release, add_programs, read_source, unvisited_commands

ROOT = Path(__file__).resolve().parents[2]
# A fact that depends on timing would fail later runs, so a snapshot needs several equal runs.
SNAPSHOT_RUNS = 3
ADVICE = """\
Restore these interfaces, or add a list item to "Upgrade steps" in the newest section of
CHANGELOG.md. The item must say what users have to do, and quote all names of a break in backticks.
A name that ends in `*` stands for all names that start in the same way."""


def read_snapshot(directory: Path) -> Release:
    """Returns the release that a snapshot describes."""
    interfaces = {it.stem: set(it.read_text().splitlines()) for it in directory.glob("*.txt")}
    return Release((directory / "version").read_text().strip(), interfaces)


def write_snapshot(directory: Path, release: Release) -> None:
    """Writes a new snapshot, with one file of sorted facts for each interface."""
    directory.mkdir(parents=True)
    (directory / "version").write_text(f"{release.version}\n")
    for name, facts in release.interfaces.items():
        (directory / f"{name}.txt").write_text("".join(f"{fact}\n" for fact in sorted(facts)))


def unannounced_breaks(old: Release, new: Release, changelog: str) -> list[str]:
    """Describes each break for which no later version has an upgrade step."""
    steps = steps_after(changelog, old.version)
    return [
        f"{name} of {old.version}: {change}"
        for name, facts in sorted(old.interfaces.items())
        for change in find_breaks(facts, new.interfaces[name])
        if not any(step.covers(change) for step in steps)
    ]


def inspect(source: Path, binaries: Path, home: Path) -> Release:
    """Returns all interfaces of a release, and exits if some could not be read."""
    print(f"interfaces: running the commands in {binaries}", flush=True)
    release = read_source(source)
    home.mkdir()
    add_programs(release, binaries.resolve(), home)
    if release.errors:
        sys.exit(
            "\n\n".join(release.errors)
            + f"\n\ninterfaces: the tour of the commands failed. Its logs are in {home}."
            + "\nIf a command was changed on purpose, update .ci/interfaces/tour.py."
        )
    return release


def write(source: Path, binaries: Path, directory: Path, scratch: Path) -> None:
    """Writes the snapshot of a release."""
    runs = [inspect(source, binaries, scratch / str(number)) for number in range(SNAPSHOT_RUNS)]
    if missing := unvisited_commands(runs[0]):
        sys.exit(f"Add these commands to .ci/interfaces/tour.py: {', '.join(sorted(missing))}")
    facts = [set().union(*run.interfaces.values()) for run in runs]
    if unstable := set.union(*facts) - set.intersection(*facts):
        sys.exit("These facts differ between runs:\n" + "\n".join(sorted(unstable)))
    write_snapshot(directory, runs[0])
    print(f"interfaces: wrote {len(facts[0]):,} facts about {runs[0].version} to {directory}")


def compare(source: Path, binaries: Path, scratch: Path) -> list[str]:
    """Returns the breaks of all snapshots that the changelog does not announce."""
    snapshots = [read_snapshot(path) for path in sorted(source.glob("fixtures/*/interfaces"))]
    if not snapshots:
        sys.exit(f"{source} has no snapshot in fixtures/*/interfaces")
    release = inspect(source, binaries, scratch / "home")
    changelog = (source / "CHANGELOG.md").read_text()
    for old in snapshots:
        count = sum(map(len, old.interfaces.values()))
        print(f"interfaces: comparing {count:,} facts about {old.version}")
    return [line for old in snapshots for line in unannounced_breaks(old, release, changelog)]


def main() -> None:
    """Runs the command. The temporary directory remains if the facts cannot be collected."""
    parser = argparse.ArgumentParser(prog=".ci/interfaces/check", description=__doc__)
    parser.add_argument("binaries", type=Path, help="directory that has the three programs")
    parser.add_argument("--source", type=Path, default=ROOT, help="source tree of the programs")
    parser.add_argument("--write", type=Path, metavar="DIR", help="write a new snapshot instead")
    arguments = parser.parse_args()
    if arguments.write and arguments.write.exists():
        parser.error(f"{arguments.write} exists. A release's snapshot is never written again.")
    # Unwinding stops the cluster.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("interfaces: terminated"))
    scratch, breaks = Path(tempfile.mkdtemp(prefix="heliograph-interfaces-")), []
    try:
        if arguments.write:
            write(arguments.source, arguments.binaries, arguments.write, scratch)
        else:
            breaks = compare(arguments.source, arguments.binaries, scratch)
    except (OSError, ValueError) as error:
        sys.exit(f"interfaces: {error}")
    shutil.rmtree(scratch)
    if breaks:
        sys.exit("\n".join([*breaks, "", ADVICE]))


if __name__ == "__main__":
    main()
