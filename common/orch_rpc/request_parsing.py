"""Parses a request and checks it against the limits in `orch_model.request_limits`, without stalling the event loop."""

import asyncio
from collections.abc import Iterator
from typing import Final

from google.protobuf.message import DecodeError, Message

from orch_model.compatibility import CLIENT_ADVICE
from orch_model.request_limits.check import Violation, check_in_steps, count_in_steps
from orch_rpc.errors import InvalidArgument

_REPORTED_VIOLATIONS: Final = 10
#: The gRPC services whose requests are refused if they have unknown fields, because a user must learn that a setting
#: would be ignored. Between nodes, `orch_model.compatibility` handles differences in version.
_USER_SERVICES: Final = ("Control/", "Daemon/")


async def parse_request(method: str, request_type: type[Message], data: bytes) -> Message:
    """Parses a request, or one message of a stream, and checks that all its values are within their limits.

    Args:
        method: for example "Control/ApplyStack".
        request_type: the method's request class.
        data: the encoded request.

    Raises:
        InvalidArgument: the request cannot be parsed or exceeds a limit, or it is a request to the Control or Daemon
            service and has unknown fields.
    """
    try:
        await _run(count_in_steps(data, request_type.DESCRIPTOR))
        request = request_type.FromString(data)
    except DecodeError as error:
        raise InvalidArgument("cannot accept the request", "it is not a valid message") from error
    await _run(check_in_steps(request))
    size_bytes = request.ByteSize() if method.startswith(_USER_SERVICES) else None
    request.DiscardUnknownFields()
    if size_bytes is not None and size_bytes != request.ByteSize():
        raise InvalidArgument(
            "cannot accept the request",
            "it has settings that this version of orch does not know",
            CLIENT_ADVICE,
        )
    return request


async def _run(steps: Iterator[Violation | None]) -> None:
    found: list[str] = []
    for step in steps:
        if step is None:
            await asyncio.sleep(0)
            continue
        found.append(str(step))
        if len(found) == _REPORTED_VIOLATIONS:
            break
    if found:
        raise InvalidArgument("cannot accept the request", "; ".join(sorted(found)))
