"""Facts about commands and flags, from the output of `--help`."""

import re
import subprocess
from pathlib import Path

from facts import Facts

PROGRAMS = ["heliograph", "heliograph-group", "heliograph-bridge"]
# Printing the help takes milliseconds. The rest is for a busy machine.
TIMEOUT_SECONDS = 60
ARGUMENT = re.compile(r"^ {2,6}(?=[-<\[])", re.MULTILINE)
FLAG = re.compile(r"(?:(?P<short>-\w), )?(?P<long>--[\w-]+)(?P<value>\[?[ =]\[?<\S+)?")


def command_facts(binaries: Path) -> Facts:
    """Yields the facts of every visible command of the programs in a directory."""
    pending = [[program] for program in PROGRAMS]
    while pending:
        command = pending.pop()
        # The help shows the values of environment variables, and wraps at the width in COLUMNS.
        text = subprocess.check_output(
            [binaries / command[0], *command[1:], "--help"],
            env={},
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
        yield from help_facts(" ".join(command), text)
        pending += [[*command, name] for name in subcommands(text)]


def sections(text: str) -> list[tuple[str, str]]:
    """Returns the heading and the indented text of each section, except for the examples."""
    found = re.findall(r"^([A-Z][\w ]*):\n((?:(?: .*)?\n)*)", text, re.MULTILINE)
    return [(heading, body) for heading, body in found if not heading.startswith("Example")]


def subcommands(text: str) -> list[str]:
    """Returns the names of the commands that a help text lists."""
    row = re.compile(r"^  ([a-z][\w-]*)  ", re.MULTILINE)
    return [name for _, body in sections(text) for name in row.findall(body) if name != "help"]


def help_facts(command: str, text: str) -> Facts:
    """Yields the facts of one command. Positional arguments are known by their position."""
    owner = f"`{command}`"
    yield owner
    usage = text.partition("Usage: ")[2].partition("\n")[0]
    for group in re.findall(r"<(\S*\|.*?)>(?= |$)", usage):
        yield f"{owner}: requires one of a group of arguments"
        usage = usage.replace(group, "")
    yield from (f"{owner}: requires `{flag}`" for flag in re.findall(r" (--[\w-]+)", usage))
    if usage.endswith("<COMMAND>"):
        yield f"{owner}: requires a subcommand"
    position = 0
    for entry in (it for _, body in sections(text) for it in ARGUMENT.split(body)[1:]):
        if flag := FLAG.match(entry):
            argument, value = f"{owner} `{flag['long']}`", flag["value"] or ""
            if flag["short"]:
                yield f"{argument}: has the short form `{flag['short']}`"
            if value and "[" not in value:
                yield f"{argument}: requires a value"
        else:
            position += 1
            argument, value = f"{owner} argument {position}", entry.split()[0]
            if value.startswith("<"):
                yield f"{owner}: requires argument {position}"
        yield argument
        yield from (f"{argument}: {detail}" for detail in value_details(value, entry))


def value_details(value: str, entry: str) -> Facts:
    """Yields the details of an argument whose placeholder is `value`."""
    if value:
        yield "accepts a value"
    if value.endswith("..."):
        yield "accepts several values"
    # The description of a possible value may mention a default of its own.
    own_text = " ".join(re.sub(r"(?m)^ +- .*", "", entry).split())
    notes = dict(re.findall(r"\[(env|default|possible values): ([^]]*)]", own_text))
    if "env" in notes:
        yield f"reads `{notes['env'].rstrip('=')}`"
    if "default" in notes:
        yield f"has the default {notes['default']}"
    choices = re.findall(r"^ +- ([\w-]+)(?::|$)", entry.partition("Possible values:")[2], re.M)
    for choice in [*choices, *re.findall(r"[\w-]+", notes.get("possible values", ""))]:
        yield f"accepts `{choice}`"
        yield "requires a listed value"
