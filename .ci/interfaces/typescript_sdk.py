"""Facts about the public API of the TypeScript SDK, from its committed declaration files."""

import json
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import tree_sitter_typescript
from facts import Facts
from json_shapes import field, subject
from signatures import children, has_token, parse, text
from tree_sitter import Node

PACKAGES = ["api/clients/typescript", "api/clients/typescript/mls"]
# Nodes whose facts are those of their children.
TRANSPARENT = {
    "type_annotation",
    "parenthesized_type",
    "readonly_type",
    "union_type",
    "class_heritage",
}
# Nodes that merge the members of their children, so a member can move between those children.
MERGING = {"intersection_type", "extends_clause", "extends_type_clause"}
FUNCTIONS = {"function_type", "constructor_type", "function_signature", "method_signature"}
NAMES = {"type_identifier", "nested_type_identifier", "identifier"}


@dataclass(frozen=True)
class Place:
    """The position of a type in the API. Users write an input, and read everything else."""

    owner: str
    path: str
    file: Path
    is_input: bool
    outer: tuple[Node, ...] = ()

    def __str__(self) -> str:
        return subject(self.owner, self.path)

    def has_type(self, name: str) -> str:
        """Returns the fact that the value may have a type."""
        return f"{self}: {'accepts' if self.is_input else 'requires handling of'} {name}"

    def has_variant(self, name: str, kind: str) -> list[str]:
        """Returns the facts for a member of a union that may grow, such as the union of events."""
        return (
            [self.has_type(name)]
            if self.is_input
            else [f"{self}: can be {name}", self.has_type(kind)]
        )


Declaration = tuple[Path, Node]


@cache
def statements(file: Path) -> list[Node]:
    """Returns the top-level statements of a declaration file."""
    language = tree_sitter_typescript.language_typescript()
    return children(parse(language, file.read_bytes(), str(file)))


def descendants(node: Node, *types: str) -> list[Node]:
    """Returns the outermost nodes of the types."""
    if node.type in types:
        return [node]
    return [found for child in children(node) for found in descendants(child, *types)]


def source_of(file: Path, statement: Node) -> Path | None:
    """Returns the declaration file from which a statement imports or exports."""
    name = text(statement.child_by_field_name("source")).strip('"')
    return file.parent / (name.removesuffix(".js") + ".d.ts") if name.startswith(".") else None


@cache
def scope(file: Path, keyword: str = "") -> dict[str, Declaration | tuple[Path, str]]:
    """Returns what each name in a file refers to: a declaration, or a name in another file."""
    names: dict[str, Declaration | tuple[Path, str]] = {}
    kinds = ["interface", "class", "type_alias", "enum", "abstract_class"]
    kinds = [*(f"{it}_declaration" for it in kinds), "function_signature", "variable_declarator"]
    for statement in (it for it in statements(file) if it.type.startswith(keyword)):
        for node in descendants(statement, *kinds):
            names[text(node.child_by_field_name("name"))] = (file, node)
        if source := source_of(file, statement):
            for node in descendants(statement, "import_specifier", "export_specifier"):
                names[text(children(node)[-1])] = (source, text(children(node)[0]))
            for node in descendants(statement, "namespace_import"):
                names[text(children(node)[0])] = (source, "")
    return names


def resolve(file: Path, name: str) -> Declaration | None:
    """Returns the declaration of a name, unless it belongs to the platform."""
    first, _, rest = name.partition(".")
    if first not in scope(file):
        return None
    source, target = scope(file)[first]
    return resolve(source, target or rest) if isinstance(target, str) else (source, target)


def typescript_facts(source: Path) -> Facts:
    """Yields the facts of all names that the entry points of the packages export."""
    exports: dict[Declaration, Place] = {}
    for folder in PACKAGES:
        package = json.loads((source / folder / "package.json").read_text())
        yield f"`{package['name']}`"
        for engine, versions in package.get("engines", {}).items():
            yield f"`{package['name']}`: requires {engine} at least {versions.removeprefix('>=')}"
        for path, targets in package["exports"].items():
            if isinstance(targets, dict):
                file = source / folder / targets["types"]
                for name in scope(file, "export"):
                    if found := resolve(file, name):
                        owner = f"`{package['name']}{path[1:]}`"
                        exports[found] = Place(owner, name, found[0], is_input=False)
    yield from Api(exports).facts()


class Api:
    """Flattens the exports. A type that is not exported is expanded wherever it is used."""

    def __init__(self, exports: dict[Declaration, Place]) -> None:
        self._exports = exports
        self._used: set[tuple[Declaration, bool]] = set()

    def facts(self) -> Facts:
        """Yields the facts of each export, as an input or an output or both, as it is used."""
        types = ("interface_declaration", "type_alias_declaration")
        for declaration in self._exports:
            if declaration[1].type not in types:
                yield from self._export(declaration, is_input=False)
        for declaration in self._exports:
            if not any(used == declaration for used, _ in self._used):
                yield from self._export(declaration, is_input=False)

    def _export(self, declaration: Declaration, is_input: bool) -> Facts:
        if (declaration, is_input) not in self._used:
            self._used.add((declaration, is_input))
            yield from self._type(
                declaration[1], replace(self._exports[declaration], is_input=is_input)
            )

    def _type(self, node: Node | None, place: Place) -> Facts:
        yield str(place)
        if node is None:
            return
        if node.type in TRANSPARENT:
            for child in children(node):
                yield from self._type(child, place)
        elif node.type in MERGING:
            for child in children(node):
                is_name = child.type in NAMES
                yield from self._expand(text(child), place) if is_name else self._type(child, place)
        elif node.type in ("interface_declaration", "class_declaration", "object_type"):
            for base in children(node, "class_heritage", "extends_type_clause"):
                yield from self._type(base, place)
            yield from self._members(node.child_by_field_name("body") or node, place)
        elif node.type in ("type_alias_declaration", "variable_declarator"):
            yield from self._type(children(node)[-1], place)
        elif node.type in FUNCTIONS:
            yield from self._function(node, place)
        elif node.type in NAMES:
            yield from self._name(text(node), place)
        elif node.type in ("array_type", "tuple_type"):
            yield place.has_type("array")
            for child in children(node):
                yield from self._type(child, replace(place, path=f"{place.path}[]"))
        elif node.type == "generic_type" and text(children(node)[0]) not in ("Omit", "Pick"):
            name, arguments = children(node)
            yield from self._name(text(name), place)
            for number, child in enumerate(children(arguments), 1):
                yield from self._type(
                    child, replace(place, owner=f"{place} type {number}", path="")
                )
        elif text(node).startswith('"'):
            yield from place.has_variant(f"`{text(node)[1:-1]}`", "string")
        elif node.type != "implements_clause":
            yield place.has_type(text(node))

    def _name(self, name: str, place: Place) -> Facts:
        found = resolve(place.file, name)
        if found is not None and found in self._exports:
            yield from place.has_variant(self._exports[found].path, "a type of the SDK")
            is_class = found[1].type == "class_declaration"
            yield from self._export(found, place.is_input and not is_class)
        else:
            yield from self._expand(name, place)

    def _expand(self, name: str, place: Place) -> Facts:
        found = resolve(place.file, name)
        if found is None:
            yield place.has_type(name)
        elif found[1] not in place.outer:
            inner = replace(place, file=found[0], outer=(*place.outer, found[1]))
            yield from self._type(found[1], inner)

    def _members(self, body: Node, place: Place) -> Facts:
        for member in children(body):
            name = (
                "*"
                if member.type == "index_signature"
                else text(member.child_by_field_name("name"))
            )
            is_private = name.startswith("#") or has_token(member, "private")
            if is_private or (name == "constructor" and self._is_internal(member, place.file)):
                continue
            inner = replace(place, path=field(place.path, name))
            if has_token(member, "static"):
                yield f"{inner}: is static"
            if name != "*" and not has_token(member, "?"):
                yield f"{place}: {'requires' if place.is_input else 'always has'} `{inner.path}`"
            if member.type in FUNCTIONS and not has_token(member, "get"):
                yield from self._type(member, inner)
            else:
                yield from self._type(next(iter(children(member, "type_annotation")), None), inner)

    def _is_internal(self, constructor: Node, file: Path) -> bool:
        """Returns whether a constructor takes an instance of a class that users cannot get."""
        found = (resolve(file, text(it)) for it in descendants(constructor, "type_identifier"))
        return any(
            it[1].type == "class_declaration" for it in found if it and it not in self._exports
        )

    def _function(self, node: Node, place: Place) -> Facts:
        yield place.has_type("function")
        for number, parameter in enumerate(children(node.child_by_field_name("parameters")), 1):
            inner = replace(place, owner=f"{place} parameter {number}", path="")
            # The SDK passes the parameters of a callback, so their direction is the opposite.
            inner = replace(inner, is_input=not place.is_input)
            yield from self._type(parameter.child_by_field_name("type"), inner)
            is_optional = parameter.type == "optional_parameter" or text(parameter)[:3] == "..."
            if inner.is_input and not is_optional:
                yield f"{place}: requires parameter {number}"
        result = node.child_by_field_name("return_type") or node.child_by_field_name("type")
        yield from self._type(result, replace(place, owner=f"{place} result", path=""))
