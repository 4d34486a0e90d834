"""What the page seals opens with another implementation of HPKE (`pyhpke`), and the other way round.

seal.py PAGE: the folder of the page's scripts. Prints "they agree".
"""

import json
import pathlib
import subprocess
import sys

from pyhpke import AEADId, CipherSuite, KDFId, KEMId, KEMKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

page = (pathlib.Path(sys.argv[1]) / "seal.js").resolve().as_uri()
suite = CipherSuite.new(KEMId.DHKEM_X25519_HKDF_SHA256, KDFId.HKDF_SHA256, AEADId.AES256_GCM)
private = X25519PrivateKey.generate()
public = private.public_key().public_bytes_raw()
key = KEMKey.from_pyca_cryptography_key(private)

# The page's side keeps its key: it seals, prints, and opens what it is answered.
browser = subprocess.Popen(
    ["node", "--input-type=module", "-e", f"""
import {{ createInterface }} from "node:readline/promises";
import {{ exportKey, makeKeys, open, seal }} from "{page}";
const hex = (bytes) => Buffer.from(bytes).toString("hex"), unhex = (text) => new Uint8Array(Buffer.from(text, "hex"));
const [info, data, keys] = [new TextEncoder().encode("info"), new TextEncoder().encode("data"), await makeKeys()];
const theirs = unhex("{public.hex()}");
const sealed = await seal(keys, theirs, info, data, new TextEncoder().encode("from the page"));
console.log(JSON.stringify({{ sealed: hex(sealed), key: hex(await exportKey(keys.publicKey)) }}));
const lines = createInterface({{ input: process.stdin }});
for await (const line of lines) {{
  console.log(new TextDecoder().decode(await open(keys, theirs, info, data, unhex(line))));
  break;
}}
lines.close();
"""],
    stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
)
said = json.loads(browser.stdout.readline())
sealed, theirs = bytes.fromhex(said["sealed"]), suite.kem.deserialize_public_key(bytes.fromhex(said["key"]))
recipient = suite.create_recipient_context(sealed[:32], key, info=b"info", pks=theirs)
assert recipient.open(sealed[32:], aad=b"data") == b"from the page"
encapsulated, sender = suite.create_sender_context(theirs, info=b"info", sks=key)
answer = encapsulated + sender.seal(b"to the page", aad=b"data")
opened, _ = browser.communicate(answer.hex() + "\n", timeout=20)
assert opened.strip() == "to the page", opened
print("they agree")
