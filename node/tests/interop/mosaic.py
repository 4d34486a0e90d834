"""An independent Mosaic client on `aioquic`. It sends fixed bytes and compares the responses.

Usage: mosaic.py CLUSTER_JSON NODE_INDEX publish|read|tcp
"""

import asyncio
import json
import ssl
import sys
from urllib.parse import urlsplit

from aioquic.asyncio import connect
from aioquic.quic.configuration import QuicConfiguration
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

with open(sys.argv[1]) as file:
    cluster = json.load(file)
node = urlsplit(cluster["nodes"][int(sys.argv[2])]["mosaic_url"])
author = "8a88e3dd7409f195fd52db2d3cba5d72ca6709bf1d94121bf3748801b40f6f5c"
RECORD = bytes.fromhex(f"""
    186cc6b360f9e515 fcb0543a5413092d72e7ea02349d53edb2ad3c230b4f8a145207ef2088bfdf7b801f96fdab5e9e57
    e5d7bde05e291d40 000000010001001c {author} {author} 186cc6b360f9e515 0000000000000000 2800 4000 05000000
    2800 0100 00000000 ca93ac1705187071d67b83c7ff0efe8108e8ec4530575d7726879333dbdabe7c 68656c6c6f000000
    5d587fa8304cbf4df822286553e52787212a69db0c7785facb5031fe76d2a5ff
    704fcd32d3747b0f41d464f760d33a00264343ce490497cfb00ae14482239903""")
FILTER = bytes.fromhex(f"""
    5000000000000000 0105000000000000 {author} 0302000000000000 000000010001001c 8002000000000000 186cc6b360f9e514""")
found = bytes.fromhex("8000070010010000") + RECORD
closed = bytes.fromhex("8201070008000000")

# For each scenario: the request header, the request body and the exact expected response.
SCENARIOS = {
    "publish": [
        ("10000000100000000000000001000000", b"", bytes.fromhex("90010000100000000000000001000000")),
        ("0500000010010000", RECORD, bytes.fromhex("8302000028000000") + RECORD[:32]),
        ("0500000010010000", RECORD, bytes.fromhex("8303000028000000") + RECORD[:32]),
    ],
    "read": [
        ("0100070068000000", RECORD[:96], found + found + closed),
        ("02000700600000003200000000000000", FILTER, found + closed),
        ("03000700600000000000000000000000", FILTER, found + bytes.fromhex("8100070008000000")),
        ("7700000008000000", b"", bytes.fromhex("f000000008000000")),
    ],
}


def server_key():
    """Decodes the 32-byte server key from its 52 z-base-32 digits."""
    digits = "ybndrfg8ejkmcpqxot1uwisza345h769"
    number = 0
    for digit in cluster["mosaic_key"].removeprefix("mopub0"):
        number = number << 5 | digits.index(digit)
    return (number >> 4).to_bytes(32, "big")


async def run_over_quic():
    settings = QuicConfiguration(alpn_protocols=["mosaic"], verify_mode=ssl.CERT_NONE, server_name="mosaic")
    async with connect(node.hostname, node.port, configuration=settings) as client:
        presented = client._quic.tls._peer_certificate.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        assert presented == server_key(), "the certificate does not contain the server key"
        for head, body, expected in SCENARIOS[sys.argv[3]]:
            reader, writer = await client.create_stream()
            writer.write(bytes.fromhex(head) + body)
            response = await asyncio.wait_for(reader.readexactly(len(expected)), 20)
            assert response == expected, f"{head}: {response.hex()}"


async def run_over_tcp():
    """Runs the `read` scenario sequentially over one TLS connection."""
    settings = ssl.create_default_context()
    settings.check_hostname, settings.verify_mode = False, ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(node.hostname, node.port, ssl=settings)
    presented = x509.load_der_x509_certificate(writer.get_extra_info("ssl_object").getpeercert(True)).public_key()
    assert presented.public_bytes(Encoding.Raw, PublicFormat.Raw) == server_key(), "the certificate does not contain the server key"
    for head, body, expected in SCENARIOS["read"]:
        writer.write(bytes.fromhex(head) + body)
        response = await asyncio.wait_for(reader.readexactly(len(expected)), 20)
        assert response == expected, f"{head}: {response.hex()}"


asyncio.run(run_over_tcp() if sys.argv[3] == "tcp" else run_over_quic())
print("passed")
