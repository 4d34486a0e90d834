"""Facts about an OpenAPI document."""

import re

from facts import Facts
from json_shapes import Json, Schemas

METHODS = ["get", "head", "post", "put", "patch", "delete"]
# Each role of the admin API may do all that the roles in its list may do.
INCLUDED_ROLES = {
    "viewer": ["viewer"],
    "operator": ["viewer", "operator"],
    "backup": ["viewer", "backup"],
    "admin": ["viewer", "operator", "backup", "admin"],
}


def openapi_facts(document: Json) -> Facts:
    """Yields the facts of all operations. References are resolved, so schemas can be renamed."""
    for path, item in document["paths"].items():
        for method in (method for method in METHODS if method in item):
            owner, operation = f"`{method.upper()} {path}`", item[method]
            yield owner
            yield f"{owner}: has the id {operation.get('operationId')}"
            yield from security_facts(owner, operation.get("security", document.get("security")))
            parameters = [*item.get("parameters", []), *operation.get("parameters", [])]
            yield from request_facts(document, owner, parameters, operation.get("requestBody", {}))
            yield from response_facts(document, owner, operation["responses"])


def security_facts(owner: str, alternatives: Json) -> Facts:
    """Yields the credentials that an operation accepts. An empty alternative needs none."""
    if not alternatives or not all(alternatives):
        return
    yield f"{owner}: requires credentials"
    for scheme, scopes in (entry for it in alternatives for entry in it.items()):
        yield f"{owner}: accepts the credential {scheme}"
        for role, included in INCLUDED_ROLES.items():
            if scopes and set(scopes) <= set(included):
                yield f"{owner}: accepts the role {role}"


def request_facts(document: Json, owner: str, parameters: Json, body: Json) -> Facts:
    """Yields the facts of an operation's parameters and request body."""
    schemas = Schemas(document, is_input=True)
    for parameter in parameters:
        place, name = parameter["in"], parameter["name"]
        yield from schemas.facts(f"{owner} {place}", parameter.get("schema"), name)
        if parameter.get("required"):
            yield f"{owner}: requires {place} `{name}`"
    if body.get("required"):
        yield f"{owner}: requires a body"
    for media_type, content in body.get("content", {}).items():
        yield from schemas.facts(f"{owner} request{label(media_type)}", content.get("schema"))


def response_facts(document: Json, owner: str, responses: Json) -> Facts:
    """Yields the facts of an operation's responses.

    All operations share the problem document and the status of each error code. An operation may
    stop returning an error, as long as the code still exists.
    """
    schemas = Schemas(document, is_input=False)
    for status, response in responses.items():
        for code in re.findall(r"^- `(\w+)`:", response.get("description", ""), re.MULTILINE):
            yield f"error `{code}`"
            yield f"error `{code}`: has the status {status}"
        here = f"{owner} response {status}"
        if status < "400":
            yield here
            yield from (f"{here} header `{name}`" for name in response.get("headers", {}))
        for media_type, content in response.get("content", {}).items():
            is_problem = media_type == "application/problem+json"
            body = "`Problem`" if is_problem else here + label(media_type)
            yield from schemas.facts(body, content.get("schema"))


def label(media_type: str) -> str:
    """Returns the words that distinguish a body from the usual JSON body."""
    return "" if media_type == "application/json" else f" as {media_type}"
