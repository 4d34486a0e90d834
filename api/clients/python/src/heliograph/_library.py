"""The C interface of the MLS module, as `api/clients/mls/README.md` specifies it."""

import ctypes
import importlib
import json
import os
from collections.abc import Mapping
from typing import Any

from ._errors import HeliographError


class Driver:
    """One handle of the shared library. Its methods block, and must run on one thread at a time."""

    def __init__(self, path: str | os.PathLike[str] | None) -> None:
        pointer, size = ctypes.c_void_p, ctypes.c_size_t
        try:
            if path is None:
                path = importlib.import_module("heliograph_mls").LIBRARY
            library = ctypes.CDLL(os.fspath(path))
            new = ctypes.CFUNCTYPE(pointer)(("heliograph_mls_new", library))
            buffer = ctypes.CFUNCTYPE(pointer, pointer, size)(("heliograph_mls_buffer", library))
            self._call = ctypes.CFUNCTYPE(size, pointer)(("heliograph_mls_call", library))
            self._free = ctypes.CFUNCTYPE(None, pointer)(("heliograph_mls_free", library))
        except (ImportError, OSError, AttributeError) as error:
            raise HeliographError(
                f"cannot load the MLS module: {error}. Install the package heliograph-mls.",
                code="module_missing",
            ) from error
        self._buffer = buffer
        self._handle = new()

    def call(self, message: Mapping[str, object]) -> dict[str, Any]:
        """Passes a message to the module, and returns the module's next message."""
        data = json.dumps(message).encode()
        ctypes.memmove(self._buffer(self._handle, len(data)), data, len(data))
        length = self._call(self._handle)
        return dict(json.loads(ctypes.string_at(self._buffer(self._handle, length), length)))

    def close(self) -> None:
        """Frees the handle, which must not be used afterward."""
        self._free(self._handle)
