"""``orch notify``: manages the receivers that are notified when a problem appears or clears."""

import argparse
import sys
from functools import partial
from typing import Final

from orch import Severity
from orch_cli.connection import connect, for_each
from orch_cli.errors import EXIT_ERROR, EXIT_OK, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.units import format_ago
from orch_proto.objects_pb2 import Receiver


def _result(receiver: Receiver) -> str:
    last = receiver.last_delivery
    parts = []
    if last.error:
        parts.append(f"failed: {last.error}")
    elif last.at_unix_ms:
        parts.append("ok")
    if receiver.queued:
        parts.append(f"({receiver.queued} queued)")
    return " ".join(parts)


def _receives(receiver: Receiver) -> str:
    if receiver.heartbeat:
        return "heartbeats"
    messages = "critical messages" if receiver.only_critical else "messages"
    return f"{messages} about {', '.join(receiver.stacks)}" if receiver.stacks else messages


_RECEIVERS: Final = Listing[Receiver](
    columns=(
        Column("Name", "NAME", lambda each: each.name),
        Column("URL", "URL", lambda each: each.masked_url),
        Column("Receives", "RECEIVES", _receives),
        Column("LastDelivery", "LAST DELIVERY", lambda each: format_ago(each.last_delivery.at_unix_ms) or "never"),
        Column("Result", "RESULT", _result),
    ),
    quiet="Name",
    extra=(Column("AddedBy", "ADDED BY", lambda each: each.added_by),),
)


def _configure_create(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "url",
        metavar="URL",
        help="a webhook's https:// URL, or an Apprise URL such as mailtos://, slack:// or ntfys://; - reads it from "
        "standard input",
    )
    parser.add_argument("--name", default="", help="name of the receiver (default: the kind of URL)")
    parser.add_argument(
        "--stack",
        action="append",
        default=[],
        metavar="NAME",
        help="report only the problems of this stack (repeatable)",
    )
    parser.add_argument(
        "--severity",
        choices=("warning", "critical"),
        default="warning",
        help="lowest severity to report (default: warning)",
    )
    parser.add_argument(
        "--heartbeat",
        action="store_true",
        help="instead of sending messages, request the URL every minute, for an uptime monitor",
    )


async def _run_create(arguments: argparse.Namespace) -> int:
    url = sys.stdin.readline() if arguments.url == "-" else arguments.url
    async with connect(arguments) as cluster:
        added = await cluster.notifications.add(
            url,
            name=arguments.name,
            heartbeat=arguments.heartbeat,
            stacks=arguments.stack,
            severity=Severity[arguments.severity.upper()],
        )
        if added.stacks:
            known = {each.annotations.name for each in await cluster.stacks.list()}
            warn(*(f"there is no stack {name} yet; see orch stack ls" for name in added.stacks if name not in known))
    print(added.name, flush=True)
    note(f"to try it, run: orch notify test {added.name}")
    return EXIT_OK


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        receivers = await cluster.notifications.list()
    print_listing(_RECEIVERS, _RECEIVERS.rows(receivers), arguments)
    return EXIT_OK


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", nargs="+", metavar="RECEIVER", help="name or URL")


async def _run_rm(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:

        async def remove(name: str) -> None:
            print((await cluster.notifications.remove(name)).name, flush=True)

        return await for_each(arguments.names, remove)


def _configure_test(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", default="", metavar="RECEIVER", help="name or URL (default: all)")


async def _run_test(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        tested = await cluster.notifications.test(arguments.name)
    for each in tested:
        print(f"{each.name}: {_result(each)}")
    return EXIT_ERROR if any(each.last_delivery.error for each in tested) else EXIT_OK


CREATE: Final = CommandHandler(_configure_create, _run_create)
LS: Final = CommandHandler(partial(add_list_options, quiet="names"), _run_ls)
RM: Final = CommandHandler(_configure_rm, _run_rm)
TEST: Final = CommandHandler(_configure_test, _run_test)
