"""Converts protobuf enum values to the lower-case words that appear in output, logs and metrics."""

import re
from functools import cache
from typing import Any

from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PortProtocol


@cache
def enum_word(enum: Any, value: int) -> str:
    """Returns a value's name in lower case and without its enum's prefix: ``running`` for ``TASK_STATE_RUNNING``.

    Raises:
        ValueError: the enum has no such value.
    """
    prefix = re.sub(r"(?<=.)(?=[A-Z])", "_", enum.DESCRIPTOR.name).upper()
    return str(enum.Name(value)).removeprefix(f"{prefix}_").lower()


def protocol_name(protocol: PortProtocol.ValueType) -> str:
    """Returns the display name of a protocol, such as "tcp"."""
    return enum_word(PortProtocol, protocol or PORT_PROTOCOL_TCP)
