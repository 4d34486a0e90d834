"""Facts about the public API of the Dart SDK."""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import tree_sitter_dart
import yaml
from facts import Facts
from signatures import Parameter, children, has_token, parse, signature_facts, text, value_facts
from tree_sitter import Node

TYPES = ("class_definition", "enum_declaration", "extension_declaration", "mixin_declaration")
VARIABLES = ("initialized_identifier_list", "static_final_declaration_list")
# The nodes of which a type consists.
TYPE_PARTS = (
    *("type_identifier", "type_arguments", "nullable_type", "void_type", "function_type"),
    "record_type",
)


@cache
def statements(file: Path) -> list[Node]:
    """Returns the top-level nodes of a library and of its parts."""
    nodes = children(parse(tree_sitter_dart.language(), file.read_bytes(), str(file)))
    parts = [file.parent / quoted(it) for it in nodes if it.type == "part_directive"]
    return nodes + [node for part in parts for node in statements(part)]


def quoted(directive: Node) -> str:
    """Returns the path in an `export` or `part` directive."""
    return text(directive).split("'")[1]


def name_of(node: Node) -> str:
    """Returns the name that a top-level node declares, if any."""
    if node.type == "type_alias":
        return text(children(node)[0])
    if node.type in VARIABLES:
        return text(children(children(node)[0])[0])
    return text(node.child_by_field_name("name"))


def exports(file: Path) -> dict[str, Node]:
    """Returns the public declarations of a library, including those that it exports."""
    found = {name_of(node): node for node in statements(file)}
    for node in statements(file):
        for export in children(node, "library_export"):
            names = exports(file.parent / quoted(export))
            for combinator in children(export, "combinator"):
                listed, is_shown = (
                    set(map(text, children(combinator))),
                    has_token(combinator, "show"),
                )
                names = {name: it for name, it in names.items() if (name in listed) == is_shown}
            found |= names
    return {name: node for name, node in found.items() if name and not name.startswith("_")}


def dart_facts(source: Path) -> Facts:
    """Yields the facts of all names that the package's libraries export."""
    package = source / "api/clients/dart"
    version = yaml.safe_load((package / "pubspec.yaml").read_text())["environment"]["sdk"]
    yield "`package:heliograph`"
    yield f"`package:heliograph`: requires Dart {version}"
    files = sorted((package / "lib").rglob("*.dart"))
    classes = {name_of(it): it for file in files for it in statements(file) if it.type in TYPES}
    libraries = {file.name: exports(file) for file in files if file.parent.name == "lib"}
    internal = set(classes).difference(*libraries.values())
    for library, names in libraries.items():
        for name, node in names.items():
            owner = f"`package:heliograph` `{name}`"
            yield owner
            yield f"{owner}: is exported by {library}"
            if node.type in TYPES:
                yield from type_facts(owner, node, classes, internal)
            elif node.type in VARIABLES:
                yield from (
                    f"{owner}: includes `{it}`" for it in re.findall(r"'(\w+)'", text(node))
                )
            elif node.type == "type_alias":
                yield f"{owner}: is {text(node).partition('= ')[2].rstrip(';')}"
            else:
                yield from signature_facts(owner, parameters(node), types_in(node))


def type_facts(owner: str, node: Node, classes: dict[str, Node], internal: set[str]) -> Facts:
    """Yields the facts of a class, an enum or an extension, with its inherited members."""
    is_open = node.type == "class_definition"
    is_open &= not any(has_token(node, word) for word in ("final", "sealed", "base"))
    if is_open:
        yield f"{owner}: can be implemented"
    # A member hides the members of the same name in the ancestors.
    seen: set[str] = set()
    for base in [node, *ancestors(node, classes)]:
        if base is not node and name_of(base) not in internal:
            yield f"{owner}: is a {name_of(base)}"
        for member in children(base.child_by_field_name("body")):
            for name, declaration in declared_names(member):
                is_constructor = "constructor" in declaration.type
                uses_internal = not internal.isdisjoint(re.findall(r"\w+", text(declaration)))
                is_callable = base is node and node.type == "class_definition"
                if name.startswith("_") or uses_internal or (is_constructor and not is_callable):
                    continue
                if name not in seen:
                    yield from member_facts(f"{owner[:-1]}.{name}`", member, declaration)
                seen.add(name)
                if is_open and has_token(node, "abstract") and not has_token(member, "static"):
                    yield f"{owner}: requires an implementation of `{name_of(node)}.{name}`"


def ancestors(node: Node, classes: dict[str, Node]) -> Iterator[Node]:
    """Yields the package's classes that a class extends or implements, directly or not."""
    for clause in children(node, "superclass", "interfaces"):
        for name in map(text, children(clause, "type_identifier")):
            if name in classes:
                yield classes[name]
                yield from ancestors(classes[name], classes)


def declared_names(member: Node) -> Iterator[tuple[str, Node]]:
    """Yields each name that a member of a class declares, with the node that describes it."""
    if member.type == "enum_constant":
        yield name_of(member), member
    for node in children(member) if member.type in ("declaration", "method_signature") else []:
        names = [text(it) for it in children(node, "identifier", "binary_operator")]
        if node.type in VARIABLES:
            yield from ((text(children(it)[0]), member) for it in children(node))
        elif "constructor" in node.type and node.type.endswith("_signature"):
            yield (names[1] if len(names) > 1 else "new"), node
        elif node.type.endswith("_signature"):
            yield names[0] + ("=" if node.type == "setter_signature" else ""), node


def member_facts(owner: str, member: Node, declaration: Node) -> Facts:
    """Yields the facts of a member. Callers cannot tell a field from a getter."""
    if has_token(member, "static"):
        yield f"{owner}: is static"
    if children(declaration, "formal_parameter_list"):
        yield f"{owner}: is a function"
        yield from signature_facts(owner, parameters(declaration), types_in(declaration))
    else:
        yield f"{owner}: is a value"
        yield from value_facts(owner, types_in(declaration))


def types_in(node: Node) -> list[str]:
    """Returns the type of a declaration, and also `null` if the type is nullable."""
    name = "".join(map(text, children(node, *TYPE_PARTS)))
    return [name[:-1], "null"] if name.endswith("?") else [name] if name else []


def parameters(signature: Node) -> Iterator[Parameter]:
    """Yields the parameters of a function."""
    nodes = children(children(signature, "formal_parameter_list")[0])
    position = 0
    for group in nodes:
        is_optional, is_named = group.type != "formal_parameter", has_token(group, "{")
        for node in children(group, "formal_parameter") if is_optional else [group]:
            position += 1
            yield Parameter(
                name=re.findall(r"\w+", text(node))[-1] if is_named else None,
                position=None if is_named else position,
                types=types_in(node),
                is_required=not is_optional
                or "required" in (text(node.prev_sibling), text(node).split()[0]),
                default=default_of(node),
            )


def default_of(parameter: Node) -> str | None:
    """Returns the default value that follows a parameter."""
    tokens, node = [], parameter.next_sibling
    while node is not None and text(node) not in (",", "}", "]", ")"):
        tokens.append(text(node))
        node = node.next_sibling
    return "".join(tokens[1:]) or None
