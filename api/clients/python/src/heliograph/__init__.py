"""An asyncio client for Heliograph, an end-to-end encrypted store-and-forward relay.

Start with `Client.connect`.
"""

from ._client import Client
from ._errors import (
    ContactError,
    DeadlineError,
    DecryptionError,
    HeliographError,
    RelayError,
    StoreError,
)
from ._files import DownloadedFile, ProgressCallback
from ._messages import FileMessage, Incoming, Message, Priority, Receipt, Unreadable
from ._stream import MessageStream

__all__ = [
    "Client",
    "ContactError",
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
    "StoreError",
    "Unreadable",
]
