"""Facts about an interface, and the rules that decide which differences are breaks.

A fact is one line. It is either a subject, which says that the subject exists, or a subject and a
detail, which are separated by a colon. Names that users write are in backticks:

    `heliograph send`
    `heliograph send` `--timeout`
    `heliograph send` `--timeout`: has the default 30s
    `heliograph restore`: requires `--from`

A detail that starts with "requires" is a requirement, which users must meet. A requirement may
disappear, but an existing subject must not get a new one. Every other fact is a promise, which must
not disappear.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass

Facts = Iterator[str]

BOUND = re.compile(r"(?P<kind>.*: requires .*at (?P<side>least|most)) (?P<value>-?[\d.]+\w*)")
SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "day": 86400, "days": 86400}
BYTES = {"B": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}
UNITS = {"": 1, **SECONDS, **BYTES}


@dataclass(frozen=True, order=True)
class Break:
    """A change after which a program that worked with the earlier release may fail."""

    fact: str
    is_new: bool

    @property
    def names(self) -> list[str]:
        """The names that an upgrade step must quote. `a.b` also stands for its parent `a`."""
        names = dict.fromkeys(re.findall(r"`([^`]+)`", self.fact))
        return [name for name in names if not any(it.startswith(f"{name}.") for it in names)]

    def __str__(self) -> str:
        return f"{'new' if self.is_new else 'gone'}: {self.fact}"


def find_breaks(old: set[str], new: set[str]) -> list[Break]:
    """Compares the facts of two releases. The parts of a removed subject are not listed."""
    gone = {fact for fact in old - new if not is_requirement(fact)}
    breaks = [Break(fact, False) for fact in gone if gone.isdisjoint(parents(fact))]
    breaks += [
        Break(fact, True)
        for fact in new - old
        if is_requirement(fact) and subject_of(fact) in old and not is_relaxed_bound(fact, old)
    ]
    return sorted(breaks)


def subject_of(fact: str) -> str:
    """Returns a fact without its detail."""
    return fact.partition(": ")[0]


def is_requirement(fact: str) -> bool:
    """Returns whether the fact is a requirement instead of a promise."""
    return fact.partition(": ")[2].startswith("requires ")


def parents(fact: str) -> Iterator[str]:
    """Yields the subjects that the fact may belong to, such as `a` and `a.b` for `a.b.c`."""
    subject = subject_of(fact)
    if subject != fact:
        yield subject
    for separator in re.finditer(r"[ .\[]", subject):
        prefix = subject[: separator.start()]
        if prefix.count("`") % 2 == 0:
            yield prefix
        elif separator[0] != " ":
            yield prefix + "`"


def is_relaxed_bound(requirement: str, old: set[str]) -> bool:
    """Returns whether the requirement is a bound that allows all that an old bound allowed."""
    bound = BOUND.fullmatch(requirement)
    if bound is None:
        return False
    kind, limit = bound["kind"] + " ", quantity(bound["value"])
    old_limits = (quantity(fact.removeprefix(kind)) for fact in old if fact.startswith(kind))
    return any(limit <= it if bound["side"] == "least" else limit >= it for it in old_limits)


def quantity(text: str) -> float:
    """Converts a number, a size such as `64MiB` or a duration such as `1h30m` to its base unit."""
    parts = re.findall(r"(-?[\d.]+)([A-Za-z]*)", text)
    return float(sum(float(number) * UNITS[unit] for number, unit in parts))
