"""Keys, contact links and the encrypted formats, as specified in `docs/reference/encryption.md`."""

import base64
import hashlib
import hmac
import itertools
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import IO, Self
from urllib.parse import unquote

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from pyhpke import AEADId, CipherSuite, ContextInterface, KDFId, KEMId, OpenError

from ._errors import ContactError, DecryptionError

MESSAGE_MAGIC = b"HGS1"
FILE_MAGIC = b"HGSF1\n"
SEGMENT_BYTES = 64 * 1024

_SUITE = CipherSuite.new(KEMId.DHKEM_X25519_HKDF_SHA256, KDFId.HKDF_SHA256, AEADId.AES256_GCM)
_MESSAGE_INFO = b"heliograph 1"
_FILE_INFO = b"heliograph file 1"
_KEY_BYTES = 32
_TAG_BYTES = 16
_MAX_ID_BYTES = 128
_MAX_NAME_BYTES = 255
_LINK_PREFIX = "heliograph:contact/"
_LINK = re.compile(re.escape(_LINK_PREFIX) + r"([^/]+)/([A-Za-z0-9_-]{43})")
_INVALID_ID_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
_NOT_AUTHENTIC = (
    "the data was modified, or was encrypted with other keys. If either device has a new key, "
    "exchange contact links again."
)


def is_valid_id(text: str) -> bool:
    """Returns whether `text` can be a device id or a message id."""
    return not _INVALID_ID_CHARACTER.search(text) and 0 < len(text.encode()) <= _MAX_ID_BYTES


@dataclass(frozen=True)
class Contact:
    """A device's id and public encryption key."""

    device_id: str
    key: bytes

    @classmethod
    def parse(cls, link: str) -> Self:
        """Parses a contact link, or raises `ContactError`."""
        if match := _LINK.fullmatch(link.strip()):
            device_id = unquote(match[1], errors="surrogateescape")
            key = base64.urlsafe_b64decode(match[2] + "=")
            if is_valid_id(device_id) and _encode_key(key) == match[2]:
                return cls(device_id, key)
        raise ContactError(
            f"invalid contact link: expected {_LINK_PREFIX}ID/KEY, as in `client.contact` or the "
            "output of `heliograph contact show`"
        )

    @property
    def link(self) -> str:
        """The contact link."""
        escaped = re.sub(
            rb"[^A-Za-z0-9]", lambda byte: b"%%%02X" % byte[0][0], self.device_id.encode()
        )
        return f"{_LINK_PREFIX}{escaped.decode()}/{_encode_key(self.key)}"


class Identity:
    """The id and the private keys of the local device."""

    def __init__(self, device_id: str, secret: bytes) -> None:
        self.signing_key = Ed25519PrivateKey.from_private_bytes(secret)
        pair = _SUITE.kem.derive_key_pair(secret)
        self.contact = Contact(device_id, pair.public_key.to_public_bytes())
        self._private_key = pair.private_key
        self._hash_key = hmac.digest(secret, b"heliograph python sdk keyed hash 1", "sha256")

    def keyed_hash(self, *parts: bytes) -> bytes:
        """Returns a hash of `parts` that only this device can compute."""
        hasher = hmac.new(self._hash_key, digestmod=hashlib.sha256)
        for part in parts:
            hasher.update(len(part).to_bytes(8) + part)
        return hasher.digest()

    def encrypt(
        self, to: Contact, message_id: str, plaintext: bytes, seed: bytes | None = None
    ) -> bytes:
        """Encrypts a message. Only tests pass `seed`, which determines the ephemeral key.

        The same inputs give the same bytes, so an app can repeat a send even after a restart. The
        ephemeral key depends on all inputs, so different messages never share a key.
        """
        aad = _associated_data(self.contact, to, message_id)
        seed = seed or self.keyed_hash(b"message", to.key, aad, plaintext)
        encapsulated, context = self._sender_context(to, _MESSAGE_INFO, seed)
        return MESSAGE_MAGIC + encapsulated + context.seal(plaintext, aad)

    def decrypt(self, sender: Contact, message_id: str, envelope: bytes) -> bytes:
        """Decrypts a message and verifies its sender, or raises `DecryptionError`."""
        if not envelope.startswith(MESSAGE_MAGIC):
            raise DecryptionError("the message is not encrypted")
        body = envelope[len(MESSAGE_MAGIC) :]
        context = self._recipient_context(sender, _MESSAGE_INFO, body[:_KEY_BYTES])
        return _open(context, body[_KEY_BYTES:], _associated_data(sender, self.contact, message_id))

    def encrypt_file(
        self, to: Contact, metadata: bytes, content: Iterable[bytes], seed: bytes
    ) -> Iterator[bytes]:
        """Yields the parts of an encrypted file.

        `seed` determines the ephemeral key. It must be secret, and must never be used with other
        metadata or content.
        """
        info = _FILE_INFO + _associated_data(self.contact, to, "")
        encapsulated, context = self._sender_context(to, info, seed)
        yield _file_header(self.contact) + encapsulated
        for segment in split(itertools.chain([metadata], content), SEGMENT_BYTES):
            yield context.seal(segment, bytes([len(segment) < SEGMENT_BYTES]))

    def encrypted_file_size(self, metadata: bytes, content_bytes: int) -> int:
        """Returns the number of bytes that `encrypt_file` yields."""
        plaintext = len(metadata) + content_bytes
        tags = (plaintext // SEGMENT_BYTES + 1) * _TAG_BYTES
        return len(_file_header(self.contact)) + _KEY_BYTES + plaintext + tags

    def decrypt_file(
        self, sender: Contact, source: IO[bytes], output: IO[bytes]
    ) -> tuple[str, int]:
        """Decrypts a file, and returns its name and the time of encryption in Unix seconds.

        After a `DecryptionError`, the caller must discard the output.
        """
        header = _file_header(sender)
        if source.read(len(header)) != header:
            raise DecryptionError("the file is not encrypted, or names another sender")
        info = _FILE_INFO + _associated_data(sender, self.contact, "")
        context = self._recipient_context(sender, info, source.read(_KEY_BYTES))
        metadata = None
        while True:
            encrypted = source.read(SEGMENT_BYTES + _TAG_BYTES)
            is_last = len(encrypted) < SEGMENT_BYTES + _TAG_BYTES
            segment = _open(context, encrypted, bytes([is_last]))
            if metadata is None:
                metadata, segment = _split_metadata(segment)
            output.write(segment)
            if is_last:
                return metadata

    def _sender_context(
        self, to: Contact, info: bytes, seed: bytes
    ) -> tuple[bytes, ContextInterface]:
        key = _SUITE.kem.deserialize_public_key(to.key)
        ephemeral = _SUITE.kem.derive_key_pair(seed)
        try:
            return _SUITE.create_sender_context(key, info, self._private_key, eks=ephemeral)
        except ValueError:
            raise ContactError(f"the contact {to.device_id!r} has an invalid key") from None

    def _recipient_context(
        self, sender: Contact, info: bytes, encapsulated: bytes
    ) -> ContextInterface:
        key = _SUITE.kem.deserialize_public_key(sender.key)
        try:
            return _SUITE.create_recipient_context(encapsulated, self._private_key, info, key)
        except ValueError:
            raise DecryptionError(_NOT_AUTHENTIC) from None


def file_metadata(name: str, encrypted_at: int) -> bytes:
    """Encodes the time and the name that precede a file's content."""
    encoded = name.encode(errors="replace")[:_MAX_NAME_BYTES].decode(errors="ignore").encode()
    return encrypted_at.to_bytes(8) + bytes([len(encoded)]) + encoded


def split(parts: Iterable[bytes], size: int) -> Iterator[bytes]:
    """Regroups bytes into blocks of `size`. The last block is always shorter, and may be empty."""
    buffer = bytearray()
    for part in parts:
        buffer += part
        while len(buffer) >= size:
            yield bytes(buffer[:size])
            del buffer[:size]
    yield bytes(buffer)


def _split_metadata(segment: bytes) -> tuple[tuple[str, int], bytes]:
    if len(segment) < 9 or len(segment) < (end := 9 + segment[8]):
        raise DecryptionError("the file has invalid metadata")
    return (segment[9:end].decode(errors="replace"), int.from_bytes(segment[:8])), segment[end:]


def _open(context: ContextInterface, ciphertext: bytes, aad: bytes) -> bytes:
    try:
        return context.open(ciphertext, aad)
    except OpenError:
        raise DecryptionError(_NOT_AUTHENTIC) from None


def _associated_data(sender: Contact, recipient: Contact, message_id: str) -> bytes:
    return f"{sender.device_id}\n{recipient.device_id}\n{message_id}".encode()


def _file_header(sender: Contact) -> bytes:
    device_id = sender.device_id.encode()
    return FILE_MAGIC + bytes([len(device_id)]) + device_id


def _encode_key(key: bytes) -> str:
    return base64.urlsafe_b64encode(key).decode().rstrip("=")
