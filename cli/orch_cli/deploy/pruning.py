"""Waits until removed objects are gone."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from orch_cli.queries import fetch, get, note
from orch_proto import defaults
from orch_proto.control_pb2 import CHANGE_KIND_REMOVE, Filter, ObjectChange
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.errors import NotFound, Unavailable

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


async def wait_for_removal(stub: ControlAsyncStub, spec: StackSpec, deadline: float) -> None:
    """Waits for removed services to stop if the spec reuses their names.

    A spec without a name describes services that do not belong to a stack.
    """
    with suppress(Unavailable):  # the deploy itself retries and reports this
        wanted = [service.annotations.name for service in spec.services]
        selection = Filter(key="stack", values=[spec.name]) if spec.name else Filter(key="name", values=wanted)
        services = await fetch(stub, OBJECT_KIND_SERVICE, [selection])
        stopping = [
            ObjectChange(
                change=CHANGE_KIND_REMOVE, kind=OBJECT_KIND_SERVICE, id=item.id, name=item.spec.annotations.name
            )
            for item in services
            if isinstance(item, Service) and item.pending_delete
        ]
        names = {change.name for change in stopping}
        if names.intersection(wanted):
            note(f"Waiting for removed services to stop: {', '.join(sorted(names))}")
            await wait_removed(stub, stopping, min(deadline, time.monotonic() + defaults.REDEPLOY_WAIT_MS / 1000))


async def _exists(stub: ControlAsyncStub, change: ObjectChange) -> bool:
    try:
        await get(stub, change.kind, change.id)
    except NotFound:
        return False
    return True
