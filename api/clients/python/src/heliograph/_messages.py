"""The kinds of incoming message, and their decoding from WebSocket frames."""

import base64
import json
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Literal, TypeAlias

from ._crypto import MESSAGE_MAGIC
from ._errors import ContactError, DecryptionError
from ._store import Store

Priority: TypeAlias = Literal["low", "normal", "high", "urgent"]
"""The priority of a message. The relay delivers messages of a higher priority first."""

UnreadableReason: TypeAlias = Literal[
    "unknown_contact", "not_encrypted", "decryption_failed", "content_lost"
]

_JSON_STRING_OR_BRACKET = re.compile(r'"[^"\\]*+(?:\\.[^"\\]*+)*+"|[\[\]{}]')
# The relay's own integers fit in 64 bits.
_MAX_INTEGER_DIGITS = 20


@dataclass(frozen=True, kw_only=True)
class _Delivery:
    id: str
    """The id of the message in this device's mailbox."""
    sender: str
    """The sender's device id. It is authenticated only in a `Message`."""
    priority: Priority
    accepted_at: datetime
    """The time at which the relay accepted the message, according to the relay."""
    _acknowledge: Callable[[], Awaitable[None]] = field(repr=False, compare=False)

    async def ack(self) -> None:
        """Deletes the message from the relay. Call this after your app has handled the message.

        Returns when a majority of replicas have stored the acknowledgment. It is safe to call
        this method again.

        Raises:
            DeadlineError: No node confirmed the acknowledgment in time.
        """
        await self._acknowledge()


@dataclass(frozen=True, kw_only=True)
class Message(_Delivery):
    """A decrypted message, which is proven to come from the contact `sender`."""

    data: bytes = field(repr=False)
    """The decrypted content."""

    @property
    def text(self) -> str:
        """The decrypted content as UTF-8 text. Invalid bytes become U+FFFD."""
        return self.data.decode(errors="replace")


@dataclass(frozen=True, kw_only=True)
class FileMessage(_Delivery):
    """The announcement of a file. `Client.download_file` fetches it and verifies its sender."""

    file_id: str
    size: int
    """The size of the encrypted file in bytes, which is slightly larger than its content."""


@dataclass(frozen=True, kw_only=True)
class Receipt(_Delivery):
    """The relay's report about a message that this device sent with `receipt=True`."""

    receipt_for: str
    """The id that `Client.send` returned."""
    status: str
    """`acknowledged` or `expired`."""


@dataclass(frozen=True, kw_only=True)
class Unreadable(_Delivery):
    """A message that could not be decrypted and authenticated. It has no content.

    Acknowledge it to delete it. Otherwise, the next message stream delivers it again.
    """

    reason: UnreadableReason
    detail: str
    """A description of the problem and its remedy."""


Incoming: TypeAlias = Message | FileMessage | Receipt | Unreadable
"""Anything that a message stream can yield."""


def parse_frame(text: str) -> dict[str, Any]:
    """Parses a JSON object from the relay, or raises `ValueError`.

    Any sender can add arbitrary JSON to a message. Huge integers and deep nesting exceed Python's
    limits, but must not keep the message from being delivered and acknowledged.
    """

    def parse_int(digits: str) -> int | None:
        return int(digits) if len(digits) <= _MAX_INTEGER_DIGITS else None

    try:
        frame = json.loads(text, parse_int=parse_int)
    except RecursionError:
        frame = json.loads(_without_nested_values(text), parse_int=parse_int)
    if not isinstance(frame, dict):
        raise ValueError("the frame is not a JSON object")
    return frame


def decode(
    frame: Mapping[str, Any], store: Store, acknowledge: Callable[[], Awaitable[None]]
) -> Incoming:
    """Turns a frame of the type `message`, `file` or `receipt` into an incoming message."""
    common = {
        "id": frame["message_id"],
        "sender": frame["sender_id"],
        "priority": frame["priority"],
        "accepted_at": datetime.fromtimestamp(frame["timestamp"], UTC),
        "_acknowledge": acknowledge,
    }
    match frame:
        case {"content_lost": True} | {"content_missing": True}:
            detail = "the relay does not have the content. Ask the sender to send it again."
            return Unreadable(reason="content_lost", detail=detail, **common)
        case {"type": "file"}:
            return FileMessage(file_id=frame["file_id"], size=frame["size"], **common)
        case {"type": "receipt"}:
            return Receipt(receipt_for=frame["receipt_for"], status=frame["status"], **common)
    envelope = base64.b64decode(frame["content"])
    if not envelope.startswith(MESSAGE_MAGIC):
        detail = "the message is not encrypted, so nothing proves who wrote it"
        return Unreadable(reason="not_encrypted", detail=detail, **common)
    try:
        sender = store.find_contact(frame["sender_id"])
        original_id = frame.get("sender_message_id") or frame["message_id"]
        return Message(data=store.identity.decrypt(sender, original_id, envelope), **common)
    except ContactError as error:
        return Unreadable(reason="unknown_contact", detail=str(error), **common)
    except DecryptionError as error:
        return Unreadable(reason="decryption_failed", detail=str(error), **common)


def _without_nested_values(text: str) -> str:
    """Replaces the arrays and objects inside a JSON object with `null`."""
    kept, start, depth = [], 0, 0
    for token in _JSON_STRING_OR_BRACKET.finditer(text):
        if token[0] in ("[", "{"):
            depth += 1
            if depth == 2:
                kept.append(text[start : token.start()] + "null")
        elif token[0] in ("]", "}"):
            depth -= 1
            if depth == 1:
                start = token.end()
    return "".join(kept) + text[start:]
