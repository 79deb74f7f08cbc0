"""``inspect`` and ``rm`` for any kind of object."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from orch_cli.connection import calling, control
from orch_cli.output.objects import print_inspected
from orch_cli.queries import CALL_TIMEOUT_S, for_each, get, kind_name
from orch_proto.control_pb2 import RemoveRequest
from orch_proto.types_pb2 import ObjectKind

if TYPE_CHECKING:
    from google.protobuf.message import Message


async def inspect(arguments: argparse.Namespace, kind: ObjectKind.ValueType) -> int:
    """Prints the objects that exist and reports those that do not."""
    found: list[Message] = []
    async with control(arguments.host) as stub:

        async def handle(reference: str) -> None:
            found.append(await get(stub, kind, reference))

        status = await for_each(arguments.references, handle)
    print_inspected(found, pretty=arguments.pretty)
    return status


async def remove(arguments: argparse.Namespace, kind: ObjectKind.ValueType) -> int:
    """Removes each object and prints its reference."""
    async with control(arguments.host) as stub:

        async def handle(reference: str) -> None:
            with calling(f"remove the {kind_name(kind)} {reference}"):
                await stub.Remove(RemoveRequest(kind=kind, reference=reference), timeout=CALL_TIMEOUT_S)
            print(reference)

        return await for_each(arguments.references, handle)
