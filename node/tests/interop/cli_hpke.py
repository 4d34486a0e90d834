"""Checks that another HPKE implementation (`pyhpke`) can decrypt what `heliograph send` encrypts.

Usage: cli_hpke.py HELIOGRAPH_BINARY NODE_URL
"""

import base64
import json
import pathlib
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

from pyhpke import AEADId, CipherSuite, KDFId, KEMId, KEMKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

heliograph, url = sys.argv[1:3]
suite = CipherSuite.new(KEMId.DHKEM_X25519_HKDF_SHA256, KDFId.HKDF_SHA256, AEADId.AES256_GCM)
private = X25519PrivateKey.generate()
public = base64.urlsafe_b64encode(private.public_key().public_bytes_raw()).decode().rstrip("=")


def request(path, body=None, key=None):
    headers = {"X-MOSA-Timestamp": str(int(time.time())), "Content-Type": "application/json"}
    if key:
        headers["Authorization"] = f"Bearer {key}"
    data = json.dumps(body).encode() if body is not None else None
    return json.load(urllib.request.urlopen(urllib.request.Request(url + path, data, headers)))


own_key = KEMKey.from_pyca_cryptography_key(private)


def register():
    """An X25519 key cannot sign, so the device proves ownership by decrypting the challenge."""
    sealed = base64.b64decode(request(f"/api/v1/auth/challenge?device_id=python&public_key={public}")["sealed"])
    context = suite.create_recipient_context(sealed[:32], own_key, info=b"heliograph challenge 1")
    opened = context.open(sealed[32:]).decode()
    return request("/api/v1/auth/register", {"device_id": "python", "public_key": public, "opened": opened})["api_key"]


key = register()
assert request("/api/v1/messages/receive/python", key=key) == []
# Once a key has been used, registering again requires the proof of ownership.
key = register()
home = tempfile.TemporaryDirectory()
device_args = ["--device", "alice", "--key-file", str(pathlib.Path(home.name) / "alice.key")]


def run(*command):
    return subprocess.run([heliograph, *command], check=True, capture_output=True, text=True).stdout


# This device has no signing key, and the envelope does not use the recipient's signing key.
link = f"heliograph:contact/v2/python/{public}/{'A' * 43}/{urllib.parse.quote(url, safe='')}"
run("contact", "add", *device_args, link)
run("send", "--url", url, *device_args, "--to", "python", "--message-id", "m1", "--text", "from the client")
keys = [base64.urlsafe_b64decode(part + "=") for part in run("contact", "show", *device_args).split("/")[3:5]]
alice = suite.kem.deserialize_public_key(keys[0])
sealed = base64.b64decode(request("/api/v1/messages/receive/python", key=key)[0]["content"])
header = b"HGS2" + b"".join(keys)
assert sealed[:68] == header, sealed[:68]
context = suite.create_recipient_context(sealed[68:100], own_key, info=b"heliograph 2", pks=alice)
plaintext = context.open(sealed[100:], aad=header + b"message\nalice\npython\nm1")
assert abs(int.from_bytes(plaintext[:8]) / 1000 - time.time()) < 600
assert plaintext[8:] == b"from the client"
print("passed")
