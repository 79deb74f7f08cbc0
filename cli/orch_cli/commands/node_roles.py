"""``orch node promote|demote|rm``: changes node roles and cluster membership."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Final

from orch_cli.connection import calling, control
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.lookups import find_node
from orch_cli.queries import CALL_TIMEOUT_S, for_each, note
from orch_proto.control_pb2 import RemoveRequest, Spec, UpdateRequest
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER, NodeRole
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from orch_rpc.errors import OutOfDate

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

_ATTEMPTS: Final = 5


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="NODE", nargs="+", help="name, ID, ID prefix or self")


async def _run_promote(arguments: argparse.Namespace) -> int:

    return await _set_roles(arguments, NODE_ROLE_MANAGER, "manager")


async def _run_demote(arguments: argparse.Namespace) -> int:

    return await _set_roles(arguments, NODE_ROLE_WORKER, "worker")


async def _set_roles(arguments: argparse.Namespace, role: NodeRole.ValueType, word: str) -> int:

    last_warnings: list[str] = []
    async with control(arguments.host) as stub:

        async def handle(reference: str) -> None:
            changed, warnings = await _set_role(stub, reference, role)
            last_warnings[:] = warnings or last_warnings
            print(f"Node {reference} will become a {word}." if changed else f"Node {reference} is already a {word}.")

        status = await for_each(arguments.references, handle)
    for text in last_warnings:
        note(f"warning: {text}")
    return status


async def _set_role(stub: ControlAsyncStub, reference: str, role: NodeRole.ValueType) -> tuple[bool, list[str]]:
    """Sets the desired role. Returns whether it changed, and the manager's warnings."""
    for attempt in range(_ATTEMPTS):
        node = await find_node(stub, reference)
        if (node.spec.desired_role or node.role) == role:
            return False, []
        node.spec.desired_role = role
        request = UpdateRequest(
            kind=OBJECT_KIND_NODE, id=node.id, version_index=node.meta.version_index, spec=Spec(node=node.spec)
        )
        try:
            with calling(f"change the role of node {reference}"):
                response = await stub.Update(request, timeout=CALL_TIMEOUT_S)
        except OutOfDate:
            # Status updates also change the version, so retry on a fresh copy.
            if attempt == _ATTEMPTS - 1:
                raise
        else:
            return True, list(response.warnings)
    return False, []


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    _configure(parser)
    parser.add_argument(
        "-f", "--force", action="store_true", help="remove a node that is not down, or a manager that cannot be demoted"
    )


async def _run_rm(arguments: argparse.Namespace) -> int:

    last_warnings: list[str] = []
    async with control(arguments.host) as stub:

        async def handle(reference: str) -> None:
            request = RemoveRequest(kind=OBJECT_KIND_NODE, reference=reference, force=arguments.force)
            with calling(f"remove node {reference}"):
                response = await stub.Remove(request, timeout=CALL_TIMEOUT_S)
            last_warnings[:] = list(response.warnings) or last_warnings
            print(reference)

        status = await for_each(arguments.references, handle)
    for text in last_warnings:
        note(f"warning: {text}")
    return status or EXIT_OK


PROMOTE: Final = CommandHandler(_configure, _run_promote)
DEMOTE: Final = CommandHandler(_configure, _run_demote)
RM: Final = CommandHandler(_configure_rm, _run_rm)
