"""Protection against replays, as specified in `docs/reference/encryption.md`."""

import hashlib
from typing import Literal

from ._errors import StoreError

EMPTY_RECORD = bytes(8)

_TIME_BYTES = 8
_STAMP_BYTES = 16
# The number of items in a record, as the format defines it.
_MAX_STAMPS = 4096
# The largest difference between a signal's time and the local clock.
_SIGNAL_WINDOW_MS = 10 * 60 * 1000
# A call needs a few dozen signals, so this is enough for 100 calls in one window.
_MAX_SIGNAL_IDS = 4096


class SignalFilter:
    """The ids of the signals whose time is still close enough to the local clock."""

    def __init__(self) -> None:
        self._times: dict[tuple[str, str], int] = {}

    def admit(self, sender: str, signal_id: str, time_ms: int, now_ms: int) -> bool:
        """Returns whether a signal is recent and new. A full table admits no signal."""
        if abs(now_ms - time_ms) > _SIGNAL_WINDOW_MS:
            return False
        oldest = now_ms - _SIGNAL_WINDOW_MS
        self._times = {key: time for key, time in self._times.items() if time >= oldest}
        if (sender, signal_id) in self._times or len(self._times) >= _MAX_SIGNAL_IDS:
            return False
        self._times[sender, signal_id] = max(time_ms, now_ms)
        return True


def stamp_of(kind: str, message_id: str, time_ms: int) -> bytes:
    """Returns the 16 bytes that stand for an item in a record. They sort by time."""
    digest = hashlib.sha256(f"{kind}\n{message_id}".encode()).digest()
    return (time_ms.to_bytes(_TIME_BYTES) + digest)[:_STAMP_BYTES]


def check_stamp(record: bytes, stamp: bytes) -> Literal["new", "replay", "too_old"]:
    """Looks an item up in the record of its sender."""
    floor, stamps = _parse(record)
    if stamp in stamps:
        return "replay"
    return "new" if stamp[:_TIME_BYTES] > floor else "too_old"


def add_stamp(record: bytes, stamp: bytes) -> bytes:
    """Returns the record with one more item. Evicting the oldest item raises the floor."""
    if check_stamp(record, stamp) != "new":
        return record
    floor, stamps = _parse(record)
    stamps = sorted([*stamps, stamp])
    floor = max([floor, *(evicted[:_TIME_BYTES] for evicted in stamps[:-_MAX_STAMPS])])
    return floor + b"".join(stamps[-_MAX_STAMPS:])


def _parse(record: bytes) -> tuple[bytes, list[bytes]]:
    if len(record) % _STAMP_BYTES != _TIME_BYTES:
        raise StoreError("a file in the store's `DEVICE.key.replay` is corrupt. Delete that file.")
    offsets = range(_TIME_BYTES, len(record), _STAMP_BYTES)
    return record[:_TIME_BYTES], [record[offset : offset + _STAMP_BYTES] for offset in offsets]
