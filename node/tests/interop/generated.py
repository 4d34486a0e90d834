"""A client that openapi-python-client makes of a node's OpenAPI document is one: nobody has to write their own.

generated.py URL: a node's address. Prints "they talked".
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
# It tidies up with ruff, which lies beside it.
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


def enter(name):
    """A client for a new device."""
    device = models.Registration(device_id=name, public_key=secrets.token_hex(32))
    answer = register.sync(client=Client(url), body=device, x_mosa_timestamp=now())
    assert isinstance(answer, models.Registered), answer
    return AuthenticatedClient(url, token=answer.api_key)


ada, ben = enter("ada"), enter("ben")
content = base64.b64encode(b"sealed").decode()
message = models.OutgoingMessage(recipient_id="ben", message_id="1", content=content)
sent = send_message.sync(client=ada, body=message, x_mosa_timestamp=now())
assert isinstance(sent, models.Sent), sent
[got] = receive_messages.sync("ben", client=ben, x_mosa_timestamp=now())
assert isinstance(got, models.TextMessage) and (got.sender_id, got.content) == ("ada", content), got
gone = models.AcknowledgedIds(message_ids=[got.message_id])
assert acknowledge_messages.sync(client=ben, body=gone, x_mosa_timestamp=now()).acknowledged == 1
assert receive_messages.sync("ben", client=ben, x_mosa_timestamp=now()) == []
refused = receive_messages.sync("ben", client=ada, x_mosa_timestamp=now())
assert isinstance(refused, models.Problem) and refused.code == "forbidden", refused
print("they talked")
