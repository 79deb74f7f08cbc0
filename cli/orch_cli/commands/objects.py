"""``rm`` for any kind of object."""

from __future__ import annotations

import argparse

from orch_cli.connection import calling, control
from orch_cli.queries import CALL_TIMEOUT_S, for_each, kind_name
from orch_proto.control_pb2 import RemoveRequest
from orch_proto.types_pb2 import ObjectKind


async def remove(arguments: argparse.Namespace, kind: ObjectKind.ValueType) -> int:
    """Removes each object and prints its reference."""
    async with control(arguments.host) as stub:

        async def handle(reference: str) -> None:
            with calling(f"remove the {kind_name(kind)} {reference}"):
                await stub.Remove(RemoveRequest(kind=kind, reference=reference), timeout=CALL_TIMEOUT_S)
            print(reference)

        return await for_each(arguments.references, handle)
