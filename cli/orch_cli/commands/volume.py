"""``orch volume``: data that outlives tasks, on the nodes that hold it."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from orch_cli.errors import EXIT_ERROR, EXIT_OK, format_error
from orch_cli.output.listing import Listing, add_list_options, natural_key, print_listing
from orch_cli.verbs import Verb

if TYPE_CHECKING:
    from orch_proto.control_pb2 import NodeResponse
    from orch_proto.control_pb2_grpc import ControlAsyncStub
    from orch_proto.node_pb2 import LocalVolume

VOLUMES: Final = Listing(
    columns=(("Driver", "DRIVER"), ("Name", "VOLUME NAME"), ("Node", "NODE")),
    quiet="Name",
    extra=(("Mountpoint", "MOUNTPOINT"), ("CreatedAt", "CREATED AT"), ("Labels", "LABELS")),
)

#: Tasks that a refusal names.
_USERS_SHOWN: Final = 3


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--node", default="", metavar="NODE", help="one node's volumes; else of all nodes")
    add_list_options(parser)


async def _run_ls(arguments: argparse.Namespace) -> int:
    from orch_cli.commands.image.manage import ask_nodes
    from orch_cli.connection import control
    from orch_cli.output.units import format_time
    from orch_proto.node_pb2 import NodeCall, VolumeListCall

    async with control(arguments.host) as stub:
        answers = await ask_nodes(stub, NodeCall(volume_list=VolumeListCall()), arguments.node, "list the volumes")
    rows = [
        {
            "Driver": volume.driver or "local",
            "Name": volume.name,
            "Node": answer.node_hostname or answer.node_id,
            "Mountpoint": volume.mountpoint,
            "CreatedAt": format_time(volume.created_at_unix_ms),
            "Labels": ",".join(f"{name}={value}" for name, value in sorted(volume.labels.items())),
        }
        for answer in answers
        for volume in answer.result.volume_list.volumes
    ]
    print_listing(VOLUMES, sorted(rows, key=lambda row: (natural_key(row["Name"]), row["Node"])), arguments)
    for answer in answers:
        for volume in answer.result.volume_list.volumes:
            if volume.damage:
                print(f"warning: volume {volume.name} on {answer.node_hostname}: {volume.damage}", file=sys.stderr)
    return EXIT_OK


# ---- rm ----------------------------------------------------------------------------------------------


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", metavar="NAME", nargs="+")
    parser.add_argument(
        "-f", "--force", action="store_true", help="as docker's: a volume that is not there is no error"
    )
    parser.add_argument("--node", default="", metavar="NODE", help="on this node; else on all that have it")


async def _run_rm(arguments: argparse.Namespace) -> int:
    from orch_cli.commands.image.manage import ask_nodes
    from orch_cli.connection import control
    from orch_cli.queries import for_each
    from orch_proto.node_pb2 import NodeCall, VolumeListCall
    from orch_rpc.errors import NotFound

    async with control(arguments.host) as stub:
        answers = await ask_nodes(stub, NodeCall(volume_list=VolumeListCall()), arguments.node, "find the volumes")
        silent = [] if arguments.node else await _silent_nodes(stub, answers)

        async def one(name: str) -> None:
            found = [each for answer in answers for each in answer.result.volume_list.volumes if each.name == name]
            if not found and not arguments.force:
                nowhere = "no node that answers has it" if silent else "no node has it"
                why = f"node {arguments.node} does not have it" if arguments.node else nowhere
                raise NotFound(f"cannot remove the volume {name}", why, "`orch volume ls` shows them")
            await _remove(stub, name, found)
            if not arguments.node and not silent:
                await _forget(stub, name)
            print(name, flush=True)

        status = await for_each(arguments.names, one)
    for node in silent:
        why = "what it has of these volumes stays"
        advice = f"repeat the command when the node is back, with --node {node}"
        print(format_error(f"node {node} cannot be asked", why, advice), file=sys.stderr)
    return EXIT_ERROR if silent else status


async def _silent_nodes(stub: ControlAsyncStub, answers: Sequence[NodeResponse]) -> list[str]:
    """Names of the nodes that are down, or did not answer."""
    from orch_cli.queries import nodes_by_id

    heard = {answer.node_id for answer in answers}
    nodes = await nodes_by_id(stub)
    return sorted(node.description.hostname or key for key, node in nodes.items() if key not in heard)


async def _remove(stub: ControlAsyncStub, name: str, found: Sequence[LocalVolume]) -> None:
    """Removes a volume from the nodes that have it; from none of them while a task uses it anywhere.

    Raises:
        FailedPrecondition: a task uses it, or a node could not remove it.
    """
    from orch_cli.commands.image.manage import ask_nodes
    from orch_proto.node_pb2 import NodeCall, VolumeRemoveCall
    from orch_rpc.errors import FailedPrecondition, NotFound, OrchError

    what = f"cannot remove the volume {name}"
    users = [f"{task} on node {each.node_hostname}" for each in found for task in each.used_by]
    if users:
        more = f" and {len(users) - _USERS_SHOWN} more" if len(users) > _USERS_SHOWN else ""
        why = f"it is used by {', '.join(users[:_USERS_SHOWN])}{more}"
        raise FailedPrecondition(what, why, "remove the service first, or scale it to 0")
    call = NodeCall(volume_remove=VolumeRemoveCall(name=name))
    failures = []
    for each in found:
        try:
            await ask_nodes(stub, call, each.node_id, f"remove the volume {name}")
        except NotFound:
            continue  # somebody else was quicker
        except OrchError as error:
            failures.append(f"node {each.node_hostname}: {error}")
    if failures:
        raise FailedPrecondition(what, "; ".join(failures), "`orch volume ls` shows where it still is")


async def _forget(stub: ControlAsyncStub, name: str) -> None:
    """Removes what the managers keep of a volume whose stack is gone; that of a stack goes on with it."""
    from orch_cli.connection import calling
    from orch_cli.queries import CALL_TIMEOUT_S, fetch
    from orch_proto.control_pb2 import Filter, RemoveRequest
    from orch_proto.objects_pb2 import Volume
    from orch_proto.types_pb2 import OBJECT_KIND_VOLUME
    from orch_rpc.errors import FailedPrecondition, NotFound

    for volume in await fetch(stub, OBJECT_KIND_VOLUME, [Filter(key="name", values=[name])]):
        # The filter takes parts of names too.
        if isinstance(volume, Volume) and volume.spec.annotations.name == name and not volume.stack_id:
            with suppress(NotFound, FailedPrecondition), calling(f"forget the volume {name}"):
                await stub.Remove(RemoveRequest(kind=OBJECT_KIND_VOLUME, reference=volume.id), timeout=CALL_TIMEOUT_S)


VERBS: Final[Mapping[str, Verb]] = {"ls": Verb(_configure_ls, _run_ls), "rm": Verb(_configure_rm, _run_rm)}
