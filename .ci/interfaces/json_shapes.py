"""Facts about JSON values, from a JSON Schema or from an example."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from facts import Facts

Json = Any

BOUNDS = {
    "minimum": "at least",
    "maximum": "at most",
    "x-minimum": "at least",
    "x-maximum": "at most",
    "exclusiveMinimum": "an exclusive bound of at least",
    "exclusiveMaximum": "an exclusive bound of at most",
    "minLength": "a length of at least",
    "maxLength": "a length of at most",
    "minItems": "an item count of at least",
    "maxItems": "an item count of at most",
    "minProperties": "a field count of at least",
    "maxProperties": "a field count of at most",
}
# Keywords that restrict a value in a way that cannot be ordered, so any change is a break.
RESTRICTIONS = ["pattern", "multipleOf", "uniqueItems", "x-type", "not", "if", "then", "else"]


def field(path: str, name: str) -> str:
    """Returns the path of a field of the object at `path`."""
    return f"{path}.{name}" if path else name


def subject(owner: str, path: str) -> str:
    """Returns the subject for a path in the value of `owner`."""
    return f"{owner} `{path}`" if path else owner


def example_facts(owner: str, value: Json, path: str = "") -> Facts:
    """Yields the fields of an example and their types. A null has no known type."""
    yield subject(owner, path)
    kinds = {bool: "boolean", int: "number", float: "number", str: "string", list: "array"}
    if value is not None:
        yield f"{subject(owner, path)}: is {kinds.get(type(value), 'object')}"
    if isinstance(value, list):
        for item in value:
            yield from example_facts(owner, item, f"{path}[]")
    elif isinstance(value, dict):
        for name, item in value.items():
            # A key such as a node id is data, and not the name of a field.
            yield from example_facts(owner, item, field(path, "*" if name.isdigit() else name))


@dataclass(frozen=True)
class Schemas:
    """Flattens the schemas of one document, for values that users either write or read."""

    document: Json
    is_input: bool

    def facts(self, owner: str, schema: Json, path: str = "", outer: tuple[str, ...] = ()) -> Facts:
        """Yields the facts of a schema. `outer` has the references that contain the schema."""
        here = subject(owner, path)
        yield here
        if not isinstance(schema, dict) or schema.get("$ref") in outer:
            return
        if "$ref" in schema:
            outer = (*outer, schema["$ref"])
            yield from self.facts(owner, self._resolve(schema["$ref"]), path, outer)
        for part in schema.get("allOf", []):
            yield from self.facts(owner, part, path, outer)
        for keyword in ["oneOf", "anyOf"]:
            yield from self._alternatives(owner, schema.get(keyword, []), path, outer)
        for name, child in schema.get("properties", {}).items():
            yield from self.facts(owner, child, field(path, name), outer)
        for keyword, child_path in [
            ("items", f"{path}[]"),
            ("additionalProperties", field(path, "*")),
            ("propertyNames", field(path, "<key>")),
        ]:
            if isinstance(schema.get(keyword), dict):
                yield from self.facts(owner, schema[keyword], child_path, outer)
        details = input_details if self.is_input else output_details
        yield from (f"{here}: {detail}" for detail in details(schema, path))

    def _alternatives(self, owner: str, schemas: Json, path: str, outer: tuple[str, ...]) -> Facts:
        """Yields the facts of all alternatives, so that adding or reordering them is no break."""
        here = subject(owner, path)
        variants = [set(self.facts(owner, schema, path, outer)) for schema in schemas]
        # Making a value nullable must not hide the requirements of the value itself.
        values = [
            it for it, schema in zip(variants, schemas, strict=True) if schema.get("type") != "null"
        ]
        for fact in set().union(*variants):
            name, _, detail = fact.partition(": ")
            # In an input, a requirement applies only if no alternative avoids it.
            rivals = values if name == here else [it for it in values if name in it]
            is_general = all(fact in rival for rival in rivals)
            if is_general or not (self.is_input and detail.startswith("requires ")):
                yield fact

    def _resolve(self, reference: str) -> Json:
        schema = self.document
        for name in reference.removeprefix("#/").split("/"):
            schema = schema[name]
        return schema


def input_details(schema: Json, path: str) -> Iterator[str]:
    """Yields what a schema accepts and requires, without its nested schemas."""
    for kind in types_of(schema):
        yield f"accepts {kind}"
        if kind == "number":
            yield "accepts integer"
    for value in choices_of(schema):
        yield f"accepts `{value}`"
        yield "requires a listed value"
    if "default" in schema:
        yield f"has the default {json.dumps(schema['default'], sort_keys=True)}"
    for name in schema.get("required", []):
        yield f"requires `{field(path, name)}`"
    if schema.get("additionalProperties") is False:
        yield "requires known fields"
    for keyword, words in BOUNDS.items():
        if keyword in schema:
            yield f"requires {words} {schema[keyword]}"
    for keyword in RESTRICTIONS:
        if schema.get(keyword):
            yield f"requires {keyword} {json.dumps(schema[keyword], sort_keys=True)}"


def output_details(schema: Json, path: str) -> Iterator[str]:
    """Yields what a reader of the value can rely on, without the nested schemas."""
    yield from (f"requires handling of {kind}" for kind in types_of(schema))
    yield from (f"can be `{value}`" for value in choices_of(schema))
    yield from (f"always has `{field(path, name)}`" for name in schema.get("required", []))


def types_of(schema: Json) -> list[str]:
    """Returns the JSON types that the schema names."""
    kinds = schema.get("type", [])
    return [kinds] if isinstance(kinds, str) else list(kinds)


def choices_of(schema: Json) -> list[str]:
    """Returns the values to which the schema is limited."""
    values = [schema["const"]] if "const" in schema else schema.get("enum", [])
    return [value if value and isinstance(value, str) else json.dumps(value) for value in values]
