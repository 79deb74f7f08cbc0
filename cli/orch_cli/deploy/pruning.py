"""Waits until the objects that ``--prune`` removes are gone."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from orch_cli.queries import get
from orch_proto.control_pb2 import CHANGE_KIND_REMOVE, ObjectChange
from orch_rpc.errors import NotFound

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

_POLL_S: Final = 0.1


async def wait_removed(stub: ControlAsyncStub, changes: Iterable[ObjectChange], deadline: float) -> list[str]:
    """Returns the names of the removed objects that still exist at ``deadline`` (``time.monotonic()``).

    Raises:
        OrchError: no manager answers.
    """
    left = []
    for change in changes:
        while change.change == CHANGE_KIND_REMOVE and await _exists(stub, change):
            if time.monotonic() >= deadline:
                left.append(change.name)
                break
            await asyncio.sleep(_POLL_S)
    return left


async def _exists(stub: ControlAsyncStub, change: ObjectChange) -> bool:
    try:
        await get(stub, change.kind, change.id)
    except NotFound:
        return False
    return True
