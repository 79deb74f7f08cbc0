"""Encodes and decodes the columns of a `UsageSeries`, the time series of resource usage and requests.

Each column is packed into bytes, so that a manager can relay it without processing each value.
"""

import math
import struct
from array import array
from collections.abc import Iterable
from typing import Final

from orch_proto import defaults
from orch_proto.node_pb2 import UsageSeries

#: The resolutions at which a node keeps its history, finest first: the length of a step and the retention, in ms.
RESOLUTIONS: Final = (
    (defaults.USAGE_FINE_STEP_MS, defaults.USAGE_FINE_KEPT_MS),
    (defaults.USAGE_COARSE_STEP_MS, defaults.USAGE_COARSE_KEPT_MS),
    (defaults.USAGE_HOURLY_STEP_MS, defaults.USAGE_HOURLY_KEPT_MS),
)
#: The fields of `UsageSeries` that have a value for each step.
COLUMNS: Final = ("cpu", "cpu_peak", "memory", "disk")
VALUE_BYTES: Final = 4
#: The upper bounds of the buckets in which response times are counted. Saved histories depend on them.
RESPONSE_BOUNDS_MS: Final = (5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, math.inf)
#: How many columns `request_columns` returns.
REQUEST_COLUMNS: Final = 2 + len(RESPONSE_BOUNDS_MS)


def pack(values: Iterable[float]) -> bytes:
    """Packs the values of a usage time series column into little-endian 32-bit floats."""
    listed = list(values)
    return struct.pack(f"<{len(listed)}f", *listed)


def unpack(data: bytes) -> array[float]:
    """Unpacks a usage time series column from little-endian 32-bit floats.

    Raises:
        ValueError: the data is truncated, or has a value that is negative, absurdly large or not a number.
    """
    values = struct.unpack_from(f"<{len(data) // VALUE_BYTES}f", data)
    is_plausible = sum(values) < 1e21 and min(values, default=0) >= 0  # A NaN makes the sum fail its comparison.
    if len(data) % VALUE_BYTES or not is_plausible:
        raise ValueError("the figures are not valid")
    return array("f", values)


def request_columns(series: UsageSeries) -> list[array[float]]:
    """Decodes the request columns of a usage series: requests, errors, and one per response time bucket.

    An empty column is read as all zeros.

    Raises:
        ValueError: a column is missing or not valid, or the lengths of the columns differ.
    """
    zeros = bytes(len(series.requests))
    packed = [data or zeros for data in (series.requests, series.errors, *series.responses)]
    if len(series.responses) != len(RESPONSE_BOUNDS_MS) or any(len(data) != len(zeros) for data in packed):
        raise ValueError("the figures are not complete")
    return list(map(unpack, packed))
