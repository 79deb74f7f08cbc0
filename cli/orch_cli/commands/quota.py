"""``orch quota``: limits on the tasks and memory of all stacks with a name prefix."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from orch_cli.connection import calling, control
from orch_cli.errors import EXIT_OK, CliError, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Listing, add_list_options, print_listing
from orch_cli.output.units import format_memory
from orch_cli.queries import CALL_TIMEOUT_S
from orch_proto.control_pb2 import ClusterInfoRequest, ClusterInfoResponse, Spec, UpdateRequest
from orch_proto.specs_pb2 import Quota
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER
from orch_support.units import parse_size_bytes

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

_UNLIMITED: Final = "unlimited"
_QUOTAS: Final = Listing(
    columns=(
        ("Prefix", "PREFIX"),
        ("Tasks", "TASKS"),
        ("MaxTasks", "MAX TASKS"),
        ("Memory", "MEMORY"),
        ("MaxMemory", "MAX MEMORY"),
    ),
    quiet="Prefix",
)


async def _info(stub: ControlAsyncStub) -> ClusterInfoResponse:

    with calling("read the quotas"):
        return await stub.ClusterInfo(ClusterInfoRequest(), timeout=CALL_TIMEOUT_S)


async def _change(arguments: argparse.Namespace, edit: Callable[[dict[str, Quota]], None]) -> int:
    """Applies ``edit`` to the quotas by prefix, and stores the result."""
    async with control(arguments.host) as stub:
        cluster = (await _info(stub)).cluster
        quotas = {quota.prefix: quota for quota in cluster.spec.quotas}
        edit(quotas)
        spec = Spec(cluster=cluster.spec)
        spec.cluster.ClearField("quotas")
        spec.cluster.quotas.extend(quotas[prefix] for prefix in sorted(quotas))
        version = cluster.meta.version_index
        request = UpdateRequest(kind=OBJECT_KIND_CLUSTER, id=cluster.id, version_index=version, spec=spec)
        with calling("change the quota"):
            await stub.Update(request, timeout=CALL_TIMEOUT_S)
    print(arguments.prefix)
    return EXIT_OK


def _configure_prefix(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("prefix", metavar="PREFIX", help="stack name prefix, such as shop-")


def _configure_set(parser: argparse.ArgumentParser) -> None:
    _configure_prefix(parser)
    parser.add_argument("--tasks", metavar="COUNT", help=f"total number of tasks, or {_UNLIMITED}")
    parser.add_argument("--memory", metavar="SIZE", help=f"total of their memory limits (8G), or {_UNLIMITED}")


async def _run_set(arguments: argparse.Namespace) -> int:

    what = f"cannot set the quota for {arguments.prefix}"
    if arguments.tasks is None and arguments.memory is None:
        raise UsageError(what, "no limit was given", "add --tasks or --memory")
    try:
        requested = Quota(
            prefix=arguments.prefix,
            tasks=None if arguments.tasks in (None, _UNLIMITED) else int(arguments.tasks),
            memory_bytes=None if arguments.memory in (None, _UNLIMITED) else parse_size_bytes(arguments.memory),
        )
    except ValueError as error:
        raise UsageError(what, "a limit is not valid", f"use --tasks 20, --memory 8G, or {_UNLIMITED}") from error

    def edit(quotas: dict[str, Quota]) -> None:
        quota = quotas.setdefault(requested.prefix, Quota())
        quota.MergeFrom(requested)
        if arguments.tasks == _UNLIMITED:
            quota.ClearField("tasks")
        if arguments.memory == _UNLIMITED:
            quota.ClearField("memory_bytes")

    return await _change(arguments, edit)


async def _run_rm(arguments: argparse.Namespace) -> int:
    def edit(quotas: dict[str, Quota]) -> None:
        if quotas.pop(arguments.prefix, None) is None:
            raise CliError(f"cannot remove the quota for {arguments.prefix}", "it does not exist", "see orch quota ls")

    return await _change(arguments, edit)


async def _run_ls(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:
        info = await _info(stub)
    rows = [
        {
            "Prefix": each.quota.prefix,
            "Tasks": str(each.tasks),
            "MaxTasks": str(each.quota.tasks) if each.quota.HasField("tasks") else _UNLIMITED,
            "Memory": format_memory(each.memory_bytes),
            "MaxMemory": format_memory(each.quota.memory_bytes) if each.quota.HasField("memory_bytes") else _UNLIMITED,
        }
        for each in info.quota_usage
    ]
    print_listing(_QUOTAS, rows, arguments)
    return EXIT_OK


SET: Final = CommandHandler(_configure_set, _run_set)
LS: Final = CommandHandler(add_list_options, _run_ls)
RM: Final = CommandHandler(_configure_prefix, _run_rm)
