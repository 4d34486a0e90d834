"""Reads the upgrade steps in CHANGELOG.md."""

import re
from dataclasses import dataclass

from facts import Break

# "`--wait` was removed" only names a change. A step also says what to do, which takes more words.
MIN_STEP_WORDS = 4


@dataclass(frozen=True)
class Step:
    """One list item under the heading "Upgrade steps"."""

    text: str

    def covers(self, change: Break) -> bool:
        """Returns whether the step has instructions, and quotes every name of the break."""
        parts = " ".join(self.text.split()).split("`")
        words = re.findall(r"[A-Za-z]+", " ".join(parts[::2]))
        quotes = parts[1::2]
        return (
            len(words) >= MIN_STEP_WORDS
            and bool(change.names)
            and all(any(matches(quote, name) for quote in quotes) for name in change.names)
        )


def matches(quote: str, name: str) -> bool:
    """Returns whether `quote` is the name, or a pattern such as `limits.*` that includes it."""
    if len(quote) > 1 and quote.endswith("*"):
        return name.startswith(quote[:-1]) or f"{name}.*" == quote
    return quote == name


def steps_after(changelog: str, version: str) -> list[Step]:
    """Returns the upgrade steps of all versions that the changelog lists above `version`."""
    heading = re.search(rf"^## \[?{re.escape(version)}\]?( .*)?$", changelog, re.MULTILINE)
    if heading is None:
        raise ValueError(f"CHANGELOG.md has no section for {version}")
    later = changelog[: heading.start()]
    sections = re.findall(r"^### Upgrade steps\n(.*?)(?=^#{2,3} |\Z)", later, re.M | re.S)
    # An item continues over indented and empty lines.
    item = re.compile(r"^(?:-|\d+\.) (.*(?:\n(?: .*)?$)*)", re.MULTILINE)
    return [Step(text) for section in sections for text in item.findall(section)]
