"""Facts about the public API of the Python SDK, which Griffe reads without importing it."""

import re
from pathlib import Path

import griffe
from facts import Facts
from griffe import ParameterKind
from signatures import Parameter, signature_facts, value_facts

PACKAGES = {"heliograph": "src", "heliograph_mls": "mls/src"}
BY_POSITION = {ParameterKind.positional_only, ParameterKind.positional_or_keyword}

Member = griffe.Object | griffe.Alias
Annotation = griffe.Expr | str | None


def python_facts(source: Path) -> Facts:
    """Yields the facts of all names that the packages export."""
    for name, folder in PACKAGES.items():
        package = griffe.load(name, search_paths=[source / "api/clients/python" / folder])
        for member in package.members.values():
            if member.is_public and not member.is_module:
                yield from member_facts(f"{name}.{member.name}", member, package)


def member_facts(path: str, member: Member, package: Member) -> Facts:
    """Yields the facts of a class, a function or an attribute."""
    owner = f"`{path}`"
    target = member.final_target if isinstance(member, griffe.Alias) else member
    yield owner
    if isinstance(target, griffe.Class):
        bases = [*map(str, target.bases), *(base.name for base in target.mro())]
        public = [it for it in bases if it in package.members or it.endswith("Exception")]
        yield from (f"{owner}: extends {base}" for base in public)
        for name, child in target.all_members.items():
            if not re.match(r"_(?!_)", name) and not is_internal_constructor(child, package):
                yield from member_facts(f"{path}.{name}", child, package)
    elif isinstance(target, griffe.Function):
        kind = "coroutine function" if "async" in target.labels else "function"
        yield f"{owner}: is a {kind}"
        if target.labels & {"staticmethod", "classmethod"}:
            yield f"{owner}: can be called on the class"
        yield from signature_facts(owner, parameters(target), alternatives(target.returns))
    elif isinstance(target, griffe.Attribute):
        if str(target.annotation) == "TypeAlias":
            yield from (f"{owner}: includes {it}" for it in alternatives(target.value))
            return
        yield f"{owner}: is an attribute"
        yield from value_facts(owner, alternatives(target.annotation))
        if isinstance(target.value, griffe.ExprTuple):
            values = (str(it).strip("'") for it in target.value.elements)
            yield from (f"{owner}: includes `{value}`" for value in values)


def is_internal_constructor(member: Member, package: Member) -> bool:
    """Returns whether only the SDK calls a constructor.

    That is true for the generated constructor of a result, and if a parameter has a private type.
    """
    target = member.final_target if isinstance(member, griffe.Alias) else member
    if target.name != "__init__" or not isinstance(target, griffe.Function):
        return False
    annotations = [it.annotation for it in target.parameters]
    names = [it for a in annotations if isinstance(a, griffe.Expr) for it in a.iterate(flat=True)]
    return not target.lineno or any(
        it.canonical_path.startswith(f"{package.name}._") and it.name not in package.members
        for it in names
        if isinstance(it, griffe.ExprName)
    )


def parameters(function: griffe.Function) -> list[Parameter]:
    """Returns the parameters that a caller passes."""
    declared = [it for it in function.parameters if it.name not in ("self", "cls")]
    return [
        Parameter(
            name=None if it.kind is ParameterKind.positional_only else it.name,
            position=position if it.kind in BY_POSITION else None,
            types=alternatives(it.annotation),
            is_required=it.required,
            default=None if it.required else str(it.default),
        )
        for position, it in enumerate(declared, 1)
    ]


def alternatives(annotation: Annotation) -> list[str]:
    """Returns the members of a union or of a `Literal`, or else the type itself."""
    if isinstance(annotation, griffe.ExprBinOp):
        return alternatives(annotation.left) + alternatives(annotation.right)
    if str(annotation).startswith("Literal["):
        return [f"`{value}`" for value in re.findall(r"'([^']*)'", str(annotation))]
    return [] if annotation is None else [str(annotation)]
