"""An asyncio client for Heliograph, an end-to-end encrypted store-and-forward relay.

Start with `Client.connect`.
"""

from ._account import SenderPolicy
from ._client import Client
from ._crypto import Contact
from ._errors import (
    ERROR_CODES,
    ContactError,
    DeadlineError,
    DecryptionError,
    HeliographError,
    RelayError,
    StoreError,
)
from ._files import DownloadedFile, ProgressCallback
from ._messages import ContactRequest, FileMessage, Incoming, Message, Priority, Receipt, Unreadable
from ._signals import SignalType
from ._stream import MessageStream

__all__ = [
    "ERROR_CODES",
    "Client",
    "Contact",
    "ContactError",
    "ContactRequest",
    "DeadlineError",
    "DecryptionError",
    "DownloadedFile",
    "FileMessage",
    "HeliographError",
    "Incoming",
    "Message",
    "MessageStream",
    "Priority",
    "ProgressCallback",
    "Receipt",
    "RelayError",
    "SenderPolicy",
    "SignalType",
    "StoreError",
    "Unreadable",
]
