"""Uses schemathesis to check that a node behaves as its OpenAPI document says.

Usage: openapi_fuzz.py NODE_URL [SCHEMATHESIS_OPTION...]
"""

import base64
import itertools
import json
import pathlib
import secrets
import sys
import time
import urllib.parse
import urllib.request

import schemathesis
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import strategies
from schemathesis.cli import schemathesis as command

url, options = sys.argv[1].rstrip("/"), sys.argv[2:]
TIMESTAMP_HEADER = "X-MOSA-Timestamp"
RUN = secrets.token_hex(4)
DEVICE = f"tester-{RUN}"
MESH = "/api/v1/mesh"


def now():
    return str(int(time.time()))


def post(path, body, key=""):
    headers = {TIMESTAMP_HEADER: now(), "Content-Type": "application/json", "Authorization": f"Bearer {key}"}
    request = urllib.request.Request(url + path, json.dumps(body).encode(), headers)
    return json.load(urllib.request.urlopen(request))


def register(device):
    """Registers a device and returns its API key."""
    body = {"device_id": device, "public_key": secrets.token_hex(32)}
    return post("/api/v1/auth/register", body)["api_key"]


def sign_in():
    """Creates a mesh account and returns its token and public key."""
    key = Ed25519PrivateKey.generate()
    public_key = base64.b64encode(key.public_key().public_bytes_raw()).decode()
    query = urllib.parse.urlencode({"public_key": public_key})
    with urllib.request.urlopen(f"{url}{MESH}/auth/challenge?{query}") as response:
        challenge = json.load(response)
    signature = base64.b64encode(key.sign(challenge["text"].encode())).decode()
    proof = {"public_key": public_key, "challenge": challenge["challenge"], "signature": signature}
    return post(f"{MESH}/auth/token", proof)["token"], public_key


KEY = register(DEVICE)
# Each account allows a burst of 100 requests, so the test rotates through several.
ACCOUNTS = itertools.cycle([sign_in() for _ in range(20)])
# Messages and a file that generated requests can refer to.
SENT = {"recipient_id": DEVICE, "content": "aGk=", "file_data": "aGk="}
for name in ("pending", "to cancel"):
    post("/api/v1/messages/send", SENT | {"message_id": name}, KEY)
FILE = post("/api/v1/files/send", SENT | {"message_id": "file"}, KEY)["file_id"]

# Generators for the custom string formats in the OpenAPI document.
letters = strategies.characters(codec="ascii", categories=["L", "N", "P"], exclude_characters="./")
schemathesis.openapi.format("id", strategies.text(letters, min_size=1, max_size=128))
schemathesis.openapi.format("node-name", strategies.text(letters, min_size=1, max_size=32))
schemathesis.openapi.format("node-id", strategies.integers(4, 2**32 - 2).map(lambda number: f"!{number:08x}"))
# Any well-formed public key is a valid account id.
schemathesis.openapi.format("account-id", strategies.just(base64.urlsafe_b64encode(bytes(32)).decode().rstrip("=")))
schemathesis.openapi.format("webhook-url", strategies.just("https://customer.example/hook"))


def encoded(min_bytes, max_bytes):
    return strategies.binary(min_size=min_bytes, max_size=max_bytes).map(lambda data: base64.b64encode(data).decode())


schemathesis.openapi.format("key32", encoded(32, 32))
schemathesis.openapi.format("sealed-packet", encoded(13, 245))


@schemathesis.auth(refresh_interval=None)
class Credentials:
    """Supplies credentials. A request that revokes keys gets a throwaway device."""

    def get(self, case, context):
        if case.path.startswith(MESH):
            return next(ACCOUNTS)[0]
        return register(f"throwaway-{secrets.token_hex(8)}") if case.path.endswith("revoke") else KEY

    def set(self, case, key, context):
        case.headers["Authorization"] = f"Bearer {key}"


def without_loose_types(value, name=None):
    """Replaces values that violate the schema, but that MOSA converts, with an invalid one."""
    if isinstance(value, dict):
        return {key: without_loose_types(item, key) for key, item in value.items()}
    if isinstance(value, list):
        return [without_loose_types(item, name) for item in value]
    if name in ("chunk_index", "total_chunks", "ttl_seconds", "seq"):
        converted = (str,)
    elif name in ("is_last", "receipt"):
        converted = (str, int, float)
    else:
        converted = () if name in (None, "priority") else (int, float)
    return {} if type(value) in converted else value


def make_message_valid(message):
    """Applies the rules for texts and replies that only the schema's descriptions state."""
    if "text" in message:
        message["text"] = "Grüße"
    if "sealed" in message or not message.get("reply_to"):
        message.pop("reply_to", None)
        message.pop("is_reaction", None)
    elif message.get("is_reaction"):
        message["text"] = "\N{THUMBS UP SIGN}"


@schemathesis.hook
def before_call(context, case, kwargs):
    """Points valid generated requests at resources that exist."""
    if str(case.headers.get(TIMESTAMP_HEADER, "")).isdigit():
        case.headers[TIMESTAMP_HEADER] = now()
    if case.path.endswith("stream"):
        # Send a message, because the stream is empty once everything is acknowledged.
        post("/api/v1/messages/send", SENT | {"message_id": secrets.token_hex(8)}, KEY)
    if case.path == f"{MESH}/messages/stream":
        # This stream stays empty because no radio is connected.
        kwargs["timeout"] = 1
    if str(case.query.get("wait", "")).isdigit():
        case.query["wait"] = 0
    if not case.meta.generation.mode.is_positive:
        if isinstance(case.body, dict) and not case.path.startswith(MESH):
            case.body = without_loose_types(case.body)
        return
    message = "to cancel" if case.method == "DELETE" else "pending"
    known = {"userId": DEVICE, "file_id": FILE, "message_id": message}
    for name in case.path_parameters.keys() & known.keys():
        case.path_parameters[name] = known[name]
    if "recipient_id" in case.query:
        case.query["recipient_id"] = DEVICE
    if "Range" in case.headers:
        case.headers["Range"] = "bytes=1-"
    if case.path.startswith(MESH):
        if case.path.endswith("token"):
            case.body["public_key"] = next(ACCOUNTS)[1]
        if case.method == "POST" and case.path.startswith(f"{MESH}/messages"):
            for message in case.body["messages"] if case.path.endswith("bulk") else [case.body]:
                make_message_valid(message)
        return
    if "public_key" in case.query:
        case.query["public_key"] = secrets.token_hex(32)
    if case.method == "POST" and case.path.endswith(("register", "link")):
        case.body["public_key"] = secrets.token_hex(32)
    if case.method == "POST" and case.path.endswith("link"):
        # Send a well-formed signature that does not verify.
        case.body |= {"signature": "00", "challenge": "0"}
    if case.path.endswith("recovery"):
        # The test cannot produce a valid signature, so it sends a wrong recovery code instead.
        case.body |= {"new_code": secrets.token_hex(16), "recovery_code": secrets.token_hex(16)}
    if case.path.endswith("register") and case.body.get("recovery_code") is not None:
        case.body["recovery_code"] = secrets.token_hex(16)
    if case.path.endswith(("files/send", "files/chunk")):
        # An earlier upload with the same id may have expired.
        case.body["message_id"] = secrets.token_hex(8)
    if case.path.endswith("chunk"):
        case.body["chunk_index"] = min(case.body["chunk_index"], case.body["total_chunks"])


settings = pathlib.Path(__file__).with_name("openapi_fuzz.toml")
run = ["run", f"{url}/openapi.json", "--checks=all", "--no-color", *options]
sys.argv[1:] = ["--config-file", str(settings), *run]
command()
