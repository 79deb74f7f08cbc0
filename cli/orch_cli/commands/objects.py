"""``inspect`` and ``rm`` for any kind of object."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from orch_cli.connection import calling, control
from orch_cli.output.inspection import print_inspected
from orch_cli.output.objects import to_json
from orch_cli.queries import CALL_TIMEOUT_S, fetch, for_each, get, kind_name
from orch_proto.control_pb2 import RemoveRequest
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Task
from orch_proto.types_pb2 import OBJECT_KIND_NETWORK, ObjectKind

if TYPE_CHECKING:
    from google.protobuf.message import Message


async def inspect(arguments: argparse.Namespace, kind: ObjectKind.ValueType) -> int:
    """Prints the objects that exist and reports those that do not."""
    found: list[Message] = []
    async with control(arguments.host) as stub:

        async def handle(reference: str) -> None:
            found.append(await get(stub, kind, reference))

        status = await for_each(arguments.references, handle)
        listed = await fetch(stub, OBJECT_KIND_NETWORK) if arguments.format else []
    networks = {item.id: item for item in listed if isinstance(item, Network)}
    print_inspected(arguments, list(map(to_json, found)), (_docker_form(item, networks) for item in found))
    return status


def _docker_form(item: Message, networks: dict[str, Network]) -> dict[str, object]:
    from orch_model.docker.secrets_configs import data_document
    from orch_model.docker.services import service_document, task_document

    if isinstance(item, Service):
        return service_document(item, networks, insert_defaults=True)
    if isinstance(item, Task):
        return task_document(item, networks)
    return data_document(item) if isinstance(item, Secret | Config) else to_json(item)


async def remove(arguments: argparse.Namespace, kind: ObjectKind.ValueType) -> int:
    """Removes each object and prints its reference."""
    async with control(arguments.host) as stub:

        async def handle(reference: str) -> None:
            with calling(f"remove the {kind_name(kind)} {reference}"):
                await stub.Remove(RemoveRequest(kind=kind, reference=reference), timeout=CALL_TIMEOUT_S)
            print(reference)

        return await for_each(arguments.references, handle)
