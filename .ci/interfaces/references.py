"""Facts from the schemas and reference pages, which other tests keep equal to the code."""

import json
import re
from pathlib import Path

import yaml
from facts import Facts
from json_shapes import Json, Schemas, example_facts, field, subject


def read_page(source: Path, name: str) -> str:
    """Returns a page of docs/reference."""
    return (source / "docs/reference" / name).read_text()


def configuration_facts(source: Path) -> Facts:
    """Yields the keys of the configuration file."""
    schema = json.loads(read_page(source, "configuration.schema.json"))
    yield from Schemas(schema, is_input=True).facts("key", schema)


def setting_facts(source: Path) -> Facts:
    """Yields the cluster settings, with their defaults and allowed values."""
    section = read_page(source, "configuration.md").partition("\n## Cluster settings\n")[2]
    for entry in section.split("\n### ")[1:]:
        name = entry.partition("\n")[0]
        yield name
        items = dict(re.findall(r"^- (\w+): (.*)", entry.replace("\n  ", " "), re.MULTILINE))
        yield f"{name}: has the default {items['Default'].strip('`')}"
        yield from (f"{name}: {detail}" for detail in allowed_values(items["Allowed"]))


def allowed_values(text: str) -> Facts:
    """Yields the details for a text such as "a duration, from 1h to 366days"."""
    if choices := re.match(r"one (?:or more )?of ((?:[\w-]+, )*[\w-]+)(?:$|, with)", text):
        yield from (f"accepts `{choice}`" for choice in choices[1].split(", "))
    kinds = "a size|a duration|a percentage|networks|addresses|on or off|one or more|`none`"
    yield from (f"accepts {kind}" for kind in re.findall(kinds, text))
    yield from (f"requires at least {it}" for it in re.findall(r"(?:from|least) (\d\w*)", text))
    yield from (f"requires at most {it}" for it in re.findall(r"(?:to|most) (\d\w*)", text))
    yield from (f"requires a prefix of at least {it}" for it in re.findall(r"than /(\d+)", text))


def chart_facts(source: Path) -> Facts:
    """Yields the values of the Helm chart, with their defaults."""
    chart = source / "helm/heliograph"
    schema = json.loads((chart / "values.schema.json").read_text())
    defaults = dict(leaves(yaml.safe_load((chart / "values.yaml").read_text()), ""))
    for fact in Schemas(schema, is_input=True).facts("value", schema):
        # Helm merges the defaults first, so users need not set a required value that has one.
        required = re.search(r": requires `(.*)`$", fact)
        if not required or required[1] not in defaults:
            yield fact
    for path, default in defaults.items():
        yield subject("value", path)
        if not isinstance(default, dict):
            yield f"{subject('value', path)}: has the default {json.dumps(default, sort_keys=True)}"


def leaves(value: Json, path: str) -> list[tuple[str, Json]]:
    """Returns a value and all of its nested fields, each with its path."""
    fields = value.items() if isinstance(value, dict) else []
    return [(path, value), *(it for name, item in fields for it in leaves(item, field(path, name)))]


def metric_facts(source: Path) -> Facts:
    """Yields the metrics, with their types and labels."""
    row = re.compile(r"^\| (`\w+`) \| (\w+) \|([^|]*)\|", re.MULTILINE)
    for name, kind, labels in row.findall(read_page(source, "metrics.md")):
        yield name
        yield f"{name}: is a {kind}"
        yield from (f"{name}: has the label {label}" for label in re.findall(r"`\w+`", labels))


def websocket_facts(source: Path) -> Facts:
    """Yields the frames and close codes of the WebSocket.

    A test replays the page's examples against the server, and requires an example of each frame
    type. A field that all examples of a client's frame have counts as required.
    """
    page = read_page(source, "websocket.md")
    common_fields: dict[str, set[str]] = {}
    for arrow in re.finditer(r"^\w+ ([→←]) ", page, re.MULTILINE):
        frame = json.JSONDecoder().raw_decode(page, arrow.end())[0]
        owner = f"{'client' if arrow[1] == '→' else 'server'} frame `{frame.pop('type')}`"
        yield from example_facts(owner, frame)
        if arrow[1] == "→":
            common_fields[owner] = common_fields.get(owner, set(frame)) & set(frame)
    for owner, names in common_fields.items():
        yield from (f"{owner}: requires `{name}`" for name in names)
    yield from (f"close code `{it}`" for it in re.findall(r"^\| (\d{4}) \|", page, re.MULTILINE))
    yield from (f"subprotocol `{it}`" for it in re.findall(r"`(mosa\.v\d+\.\w+)`", page))


def exit_code_facts(source: Path) -> Facts:
    """Yields the documented exit codes."""
    codes = re.findall(r"^\| (\d+) \|", read_page(source, "cli.md"), re.MULTILINE)
    yield from (f"exit code `{code}`" for code in codes)
