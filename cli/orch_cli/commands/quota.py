"""``orch quota``: limits on the tasks, memory and ports of all stacks with a name prefix."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import Final, Literal

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Listing, add_list_options, print_listing
from orch_cli.output.units import format_memory
from orch_compose.syntax.short_forms import parse_port_range
from orch_model.access.port_ranges import format_ports
from orch_support.units import parse_size_bytes

_UNLIMITED: Final = "unlimited"
_DEFAULT: Final = "default"
_QUOTAS: Final = Listing(
    columns=(
        ("Prefix", "PREFIX"),
        ("Tasks", "TASKS"),
        ("MaxTasks", "MAX TASKS"),
        ("Memory", "MEMORY"),
        ("MaxMemory", "MAX MEMORY"),
        ("Ports", "PORTS"),
    ),
    quiet="Prefix",
)


def _configure_prefix(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("prefix", metavar="PREFIX", help="stack prefix, as in orch cluster user add --stack-prefix")


def _configure_set(parser: argparse.ArgumentParser) -> None:
    _configure_prefix(parser)
    parser.add_argument("--tasks", metavar="COUNT", help=f"total number of tasks, or {_UNLIMITED}")
    parser.add_argument("--memory", metavar="SIZE", help=f"total of their memory limits (8G), or {_UNLIMITED}")
    parser.add_argument(
        "--ports", metavar="LIST", help=f"ports that limited users may publish (443,8000-8099), or {_DEFAULT}"
    )


async def _run_set(arguments: argparse.Namespace) -> int:
    what = f"cannot set the quota for {arguments.prefix}"
    if arguments.tasks is None and arguments.memory is None and arguments.ports is None:
        raise UsageError(what, "no limit was given", "add --tasks, --memory or --ports")
    try:
        tasks, memory_bytes = _limit(arguments.tasks, int), _limit(arguments.memory, parse_size_bytes)
    except ValueError as error:
        raise UsageError(what, "a limit is not valid", f"use --tasks 20, --memory 8G, or {_UNLIMITED}") from error
    try:
        ports = _ports(arguments.ports)
    except ValueError as error:
        raise UsageError(what, str(error), f"use --ports 443,8000-8099, or {_DEFAULT}") from error
    async with connect(arguments) as cluster:
        await cluster.cluster.set_quota(arguments.prefix, tasks=tasks, memory_bytes=memory_bytes, ports=ports)
    print(arguments.prefix)
    return EXIT_OK


def _limit(text: str | None, parse: Callable[[str], int]) -> int | Literal["unlimited"] | None:
    if text is None:
        return None
    return _UNLIMITED if text == _UNLIMITED else parse(text)


def _ports(text: str | None) -> list[tuple[int, int]] | None:
    if text is None:
        return None
    return [] if text == _DEFAULT else [parse_port_range(part.strip()) for part in text.split(",")]


async def _run_rm(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        await cluster.cluster.remove_quota(arguments.prefix)
    print(arguments.prefix)
    return EXIT_OK


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        info = await cluster.cluster.info()
    rows = [
        {
            "Prefix": each.quota.prefix,
            "Tasks": str(each.tasks),
            "MaxTasks": str(each.quota.tasks) if each.quota.HasField("tasks") else _UNLIMITED,
            "Memory": format_memory(each.memory_bytes),
            "MaxMemory": format_memory(each.quota.memory_bytes) if each.quota.HasField("memory_bytes") else _UNLIMITED,
            "Ports": format_ports(each.quota) or _DEFAULT,
        }
        for each in info.quota_usage
    ]
    print_listing(_QUOTAS, rows, arguments)
    return EXIT_OK


SET: Final = CommandHandler(_configure_set, _run_set)
LS: Final = CommandHandler(add_list_options, _run_ls)
RM: Final = CommandHandler(_configure_prefix, _run_rm)
