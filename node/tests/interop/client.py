"""What `heliograph send` seals opens with another implementation of HPKE (`pyhpke`).

client.py HELIOGRAPH URL: the binary, and a node's address. Prints "they agree".
"""

import base64
import json
import pathlib
import subprocess
import sys
import tempfile
import time
import urllib.request

from pyhpke import AEADId, CipherSuite, KDFId, KEMId, KEMKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

heliograph, url = sys.argv[1:3]
suite = CipherSuite.new(KEMId.DHKEM_X25519_HKDF_SHA256, KDFId.HKDF_SHA256, AEADId.AES256_GCM)
private = X25519PrivateKey.generate()
public = base64.urlsafe_b64encode(private.public_key().public_bytes_raw()).decode().rstrip("=")


def ask(path, body=None, key=None):
    headers = {"X-MOSA-Timestamp": str(int(time.time())), "Content-Type": "application/json"}
    if key:
        headers["Authorization"] = f"Bearer {key}"
    data = json.dumps(body).encode() if body is not None else None
    return json.load(urllib.request.urlopen(urllib.request.Request(url + path, data, headers)))


own = KEMKey.from_pyca_cryptography_key(private)


def register():
    """A key of X25519 signs nothing: it opens what the gateway seals for it."""
    sealed = base64.b64decode(ask(f"/api/v1/auth/challenge?device_id=python&public_key={public}")["sealed"])
    opening = suite.create_recipient_context(sealed[:32], own, info=b"heliograph challenge 1")
    opened = opening.open(sealed[32:]).decode()
    return ask("/api/v1/auth/register", {"device_id": "python", "public_key": public, "opened": opened})["api_key"]


key = register()
assert ask("/api/v1/messages/receive/python", key=key) == []
# Whoever knows the public key alone gets no second one.
key = register()
home = tempfile.TemporaryDirectory()
who = ["--device", "alice", "--key-file", str(pathlib.Path(home.name) / "alice.key")]


def run(*command):
    return subprocess.run([heliograph, *command], check=True, capture_output=True, text=True).stdout


run("contact", "add", *who, f"heliograph:contact/python/{public}")
run("send", "--url", url, *who, "--to", "python", "--message-id", "m1", "--text", "from the client")
alice = run("contact", "show", *who).strip().rsplit("/", 1)[1]
alice = suite.kem.deserialize_public_key(base64.urlsafe_b64decode(alice + "="))
sealed = base64.b64decode(ask("/api/v1/messages/receive/python", key=key)[0]["content"])
assert sealed[:4] == b"HGS1", sealed[:4]
opening = suite.create_recipient_context(sealed[4:36], own, info=b"heliograph 1", pks=alice)
assert opening.open(sealed[36:], aad=b"alice\npython\nm1") == b"from the client"
print("they agree")
