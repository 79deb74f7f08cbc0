"""``orch version``."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Coroutine
from typing import Any, Final

import orch
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.output.inspection import chosen_template
from orch_proto.version import VERSION


def _configure_version(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--client", action="store_true", help="show only the client version")
    parser.add_argument(
        "-f", "--format", default="text", help="text, json or a Go template, such as {{.Server.Version}}"
    )


def _run_version(arguments: argparse.Namespace) -> int | Coroutine[Any, Any, int]:
    """Prints the client version, and the daemon version if the daemon is running."""
    return _print_versions(arguments, "") if arguments.client else _query_version(arguments)


async def _query_version(arguments: argparse.Namespace) -> int:
    """Queries the daemon and prints both versions. A missing daemon is not an error."""
    server = ""
    try:
        async with orch.connect_daemon(arguments.host) as daemon:
            server = (await daemon.info(timeout_s=5)).version
    except orch.OrchError as error:
        print(f"cannot get the daemon version: {error.why or error.what}", file=sys.stderr)
    return _print_versions(arguments, server)


def _print_versions(arguments: argparse.Namespace, server: str) -> int:
    if template := chosen_template(arguments.format):
        print(template.render({"Client": {"Version": VERSION}, **({"Server": {"Version": server}} if server else {})}))
    elif arguments.format == "json":
        print(json.dumps({"client": VERSION, "daemon": server or None}))
    else:
        print(f"orch {VERSION}")
        if server:
            print(f"orchd {server}")
    return EXIT_OK


SHOW_VERSION: Final = CommandHandler(_configure_version, _run_version)
