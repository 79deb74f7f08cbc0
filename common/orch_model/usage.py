"""The encoding of `UsageSeries`. Its columns are bytes, so that a manager relays them without visiting each value."""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable
from typing import Final

#: The fields of `UsageSeries` that have a value for each step.
COLUMNS: Final = ("cpu", "cpu_peak", "memory", "disk")
VALUE_BYTES: Final = 4


def pack(values: Iterable[float]) -> bytes:
    """Encodes a column."""
    listed = list(values)
    return struct.pack(f"<{len(listed)}f", *listed)


def unpack(data: bytes) -> array[float]:
    """Decodes a column.

    Raises:
        ValueError: it is truncated, or has a value that is negative, absurdly large or not a number.
    """
    values = struct.unpack_from(f"<{len(data) // VALUE_BYTES}f", data)
    is_plausible = sum(values) < 1e21 and min(values, default=0) >= 0  # A NaN makes the sum fail its comparison.
    if len(data) % VALUE_BYTES or not is_plausible:
        raise ValueError("the figures are not valid")
    return array("f", values)
