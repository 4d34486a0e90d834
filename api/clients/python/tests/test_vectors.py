"""Checks the formats against the test vectors that all SDKs share."""

import base64
import io
import json
from pathlib import Path
from typing import Any

import pytest

from heliograph import ContactError, DecryptionError
from heliograph._crypto import Contact, Identity, file_metadata
from heliograph._relay import is_expected_name

VECTORS = json.loads((Path(__file__).parents[2] / "conformance/vectors.json").read_bytes())
DEVICES = {
    device["device_id"]: Identity(device["device_id"], bytes.fromhex(device["secret"]))
    for device in VECTORS["devices"]
}


def vectors(name: str) -> pytest.MarkDecorator:
    assert VECTORS[name]
    return pytest.mark.parametrize("vector", VECTORS[name], ids=lambda vector: vector.get("name"))


@vectors("devices")
def test_keys_are_derived_from_secret(vector: Any) -> None:
    identity = DEVICES[vector["device_id"]]
    assert identity.contact.link == vector["contact"]
    signing_key = identity.signing_key.public_key().public_bytes_raw()
    assert signing_key.hex() == vector["signing_public_key"]


@vectors("contacts")
def test_contact_link_is_parsed(vector: Any) -> None:
    key = bytes.fromhex(vector["encryption_public_key"])
    assert Contact.parse(vector["link"]) == Contact(vector["device_id"], key)


@vectors("invalid_contacts")
def test_invalid_contact_link_is_rejected(vector: Any) -> None:
    with pytest.raises(ContactError):
        Contact.parse(vector["link"])


@vectors("messages")
def test_message_matches_vector(vector: Any) -> None:
    sender, recipient = DEVICES[vector["sender"]], DEVICES[vector["recipient"]]
    plaintext, envelope, seed = (
        bytes.fromhex(vector[name]) for name in ("plaintext", "envelope", "ephemeral_ikm")
    )
    assert recipient.decrypt(sender.contact, vector["message_id"], envelope) == plaintext
    assert sender.encrypt(recipient.contact, vector["message_id"], plaintext, seed) == envelope


@vectors("invalid_messages")
def test_invalid_message_is_rejected(vector: Any) -> None:
    sender, recipient = DEVICES[vector["sender"]], DEVICES[vector["recipient"]]
    with pytest.raises(DecryptionError):
        recipient.decrypt(sender.contact, vector["message_id"], bytes.fromhex(vector["envelope"]))


@vectors("files")
def test_file_matches_vector(vector: Any) -> None:
    sender, recipient = DEVICES[vector["sender"]], DEVICES[vector["recipient"]]
    content = bytes(index % 251 for index in range(vector["content_length"]))
    encrypted, output = base64.b64decode(vector["encrypted_base64"]), io.BytesIO()
    metadata = (vector["file_name"], vector["encrypted_at"])
    assert recipient.decrypt_file(sender.contact, io.BytesIO(encrypted), output) == metadata
    assert output.getvalue() == content

    encoded, seed = file_metadata(*metadata), bytes.fromhex(vector["ephemeral_ikm"])
    assert b"".join(sender.encrypt_file(recipient.contact, encoded, [content], seed)) == encrypted
    assert sender.encrypted_file_size(encoded, len(content)) == len(encrypted)

    for length in vector["invalid_prefix_lengths"]:
        with pytest.raises(DecryptionError):
            recipient.decrypt_file(sender.contact, io.BytesIO(encrypted[:length]), io.BytesIO())


@vectors("invalid_files")
def test_invalid_file_is_rejected_for_every_sender(vector: Any) -> None:
    for sender in DEVICES.values():
        encrypted = io.BytesIO(base64.b64decode(vector["encrypted_base64"]))
        with pytest.raises(DecryptionError):
            DEVICES[vector["recipient"]].decrypt_file(sender.contact, encrypted, io.BytesIO())


@vectors("signatures")
def test_signature_matches_vector(vector: Any) -> None:
    signature = DEVICES[vector["device_id"]].signing_key.sign(vector["text"].encode())
    assert signature.hex() == vector["signature"]


@vectors("gateway_names")
def test_relay_name_is_checked(vector: Any) -> None:
    assert is_expected_name(vector["name"], vector["host"]) == vector["accepted"]


def test_ephemeral_key_depends_on_every_input() -> None:
    alice, bob, eve = DEVICES["alice"], DEVICES["bob"], DEVICES["eve"]
    envelopes = [
        alice.encrypt(bob.contact, "m1", b"a"),
        alice.encrypt(bob.contact, "m1", b"b"),
        alice.encrypt(bob.contact, "m1a", b""),
        alice.encrypt(Contact("bob", eve.contact.key), "m1", b"a"),
        Identity("alice", bytes(32)).encrypt(bob.contact, "m1", b"a"),
    ]
    assert len({envelope[4:36] for envelope in envelopes}) == len(envelopes)


def test_long_file_name_is_cut_between_characters() -> None:
    assert file_metadata("ü" * 200, 0)[8:] == bytes([254]) + ("ü" * 127).encode()
