"""Checks the web app's encryption against another HPKE implementation (`pyhpke`), in both directions.

Usage: web_hpke.py SCRIPT_FOLDER
"""

import json
import pathlib
import subprocess
import sys

from pyhpke import AEADId, CipherSuite, KDFId, KEMId, KEMKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

page = (pathlib.Path(sys.argv[1]) / "hpke.js").resolve().as_uri()
suite = CipherSuite.new(KEMId.DHKEM_X25519_HKDF_SHA256, KDFId.HKDF_SHA256, AEADId.AES256_GCM)
private = X25519PrivateKey.generate()
public = private.public_key().public_bytes_raw()
key = KEMKey.from_pyca_cryptography_key(private)

# The web app's code runs in one process so that it keeps its key. It prints a ciphertext and then
# decrypts the reply.
browser = subprocess.Popen(
    ["node", "--input-type=module", "-e", f"""
import {{ createInterface }} from "node:readline/promises";
import {{ exportKey, generateKeyPair, open, seal }} from "{page}";
const hex = (bytes) => Buffer.from(bytes).toString("hex"), unhex = (text) => new Uint8Array(Buffer.from(text, "hex"));
const [info, data, keys] = [new TextEncoder().encode("info"), new TextEncoder().encode("data"), await generateKeyPair()];
const peer_key = unhex("{public.hex()}");
const sealed = await seal(keys, peer_key, info, data, new TextEncoder().encode("from the page"));
console.log(JSON.stringify({{ sealed: hex(sealed), key: hex(await exportKey(keys.publicKey)) }}));
const lines = createInterface({{ input: process.stdin }});
for await (const line of lines) {{
  console.log(new TextDecoder().decode(await open(keys, peer_key, info, data, unhex(line))));
  break;
}}
lines.close();
"""],
    stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
)
output = json.loads(browser.stdout.readline())
sealed, peer_key = bytes.fromhex(output["sealed"]), suite.kem.deserialize_public_key(bytes.fromhex(output["key"]))
recipient = suite.create_recipient_context(sealed[:32], key, info=b"info", pks=peer_key)
assert recipient.open(sealed[32:], aad=b"data") == b"from the page"
encapsulated, sender = suite.create_sender_context(peer_key, info=b"info", sks=key)
reply = encapsulated + sender.seal(b"to the page", aad=b"data")
opened, _ = browser.communicate(reply.hex() + "\n", timeout=20)
assert opened.strip() == "to the page", opened
print("passed")
