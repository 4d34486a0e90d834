"""Facts about the functions of an SDK, in any language."""

from collections.abc import Iterable
from dataclasses import dataclass

from facts import Facts
from tree_sitter import Language, Node, Parser


@dataclass(frozen=True)
class Parameter:
    """A parameter, which callers pass by name, by position, or in either way."""

    name: str | None
    position: int | None
    types: list[str]
    is_required: bool
    default: str | None = None


def signature_facts(owner: str, parameters: Iterable[Parameter], results: list[str]) -> Facts:
    """Yields the facts of a function. A parameter may accept more types, and a result fewer."""
    yield from value_facts(owner, results)
    for parameter in parameters:
        label = f"`{parameter.name}`" if parameter.name else f"parameter {parameter.position}"
        here = f"{owner} {label}"
        yield here
        yield from (f"{here}: accepts {kind}" for kind in parameter.types)
        if parameter.name and parameter.position:
            yield f"{here}: has the position {parameter.position}"
        if parameter.default is not None:
            yield f"{here}: has the default {parameter.default}"
        if parameter.is_required:
            yield f"{owner}: requires {label}"


def value_facts(owner: str, types: list[str]) -> Facts:
    """Yields the facts of a value that callers read. A list of quoted strings may grow."""
    yield owner
    for kind in types:
        if kind.startswith("`"):
            yield f"{owner}: can be {kind}"
        yield f"{owner}: requires handling of {'str' if kind.startswith('`') else kind}"


def parse(language: object, source: bytes, name: str) -> Node:
    """Returns the syntax tree of a file. A syntax error would hide facts, so it is an error."""
    root = Parser(Language(language)).parse(source).root_node
    if root.has_error:
        raise ValueError(f"cannot parse {name}. Update the grammar in requirements.txt.")
    return root


def text(node: Node | None) -> str:
    """Returns the source of a node on one line."""
    return " ".join(node.text.decode().split()) if node and node.text else ""


def children(node: Node | None, *types: str) -> list[Node]:
    """Returns the named children that have one of the types, or else all except for comments."""
    nodes = node.named_children if node else []
    return [it for it in nodes if (it.type in types if types else "comment" not in it.type)]


def has_token(node: Node, token: str) -> bool:
    """Returns whether a child of the node is the keyword or the punctuation mark."""
    return any(text(child) == token for child in node.children)
