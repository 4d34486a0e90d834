"""The shared library that `heliograph.Client.open_groups` loads."""

import sys
from pathlib import Path

_SUFFIX = {"win32": "dll", "darwin": "dylib"}.get(sys.platform, "so")

LIBRARY = Path(__file__).with_name(f"libheliograph_mls_bindings.{_SUFFIX}")
"""The path of the library."""
