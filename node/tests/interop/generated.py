"""Generates a client from a node's OpenAPI document with openapi-python-client, and uses it.

Usage: generated.py NODE_URL
"""

import base64
import os
import secrets
import subprocess
import sys
import tempfile
import time

url = sys.argv[1].rstrip("/")
home = tempfile.TemporaryDirectory()
generate = [sys.executable, "-m", "openapi_python_client", "generate", "--meta", "none"]
options = ["--url", f"{url}/openapi.json", "--output-path", f"{home.name}/heliograph"]
# The generator formats its output with ruff, which is installed next to it.
tools = os.pathsep.join([os.environ["PYTHONPATH"] + "/bin", os.environ["PATH"]])
subprocess.run(
    [*generate, *options, "--fail-on-warning"],
    check=True, stdout=subprocess.DEVNULL, env=os.environ | {"PATH": tools},
)
sys.path.insert(0, home.name)

from heliograph import AuthenticatedClient, Client, models
from heliograph.api.mosa import acknowledge_messages, receive_messages, register, send_message


def now():
    return int(time.time())


def new_client(name):
    """Registers a device and returns a client for it."""
    device = models.Registration(device_id=name, public_key=secrets.token_hex(32))
    response = register.sync(client=Client(url), body=device, x_mosa_timestamp=now())
    assert isinstance(response, models.Registered), response
    return AuthenticatedClient(url, token=response.api_key)


ada, ben = new_client("ada"), new_client("ben")
content = base64.b64encode(b"sealed").decode()
message = models.OutgoingMessage(recipient_id="ben", message_id="1", content=content)
sent = send_message.sync(client=ada, body=message, x_mosa_timestamp=now())
assert isinstance(sent, models.Sent), sent
[got] = receive_messages.sync("ben", client=ben, x_mosa_timestamp=now())
assert isinstance(got, models.TextMessage) and (got.sender_id, got.content) == ("ada", content), got
ids = models.AcknowledgedIds(message_ids=[got.message_id])
assert acknowledge_messages.sync(client=ben, body=ids, x_mosa_timestamp=now()).acknowledged == 1
assert receive_messages.sync("ben", client=ben, x_mosa_timestamp=now()) == []
rejected = receive_messages.sync("ben", client=ada, x_mosa_timestamp=now())
assert isinstance(rejected, models.Problem) and rejected.code == "forbidden", rejected
print("passed")
