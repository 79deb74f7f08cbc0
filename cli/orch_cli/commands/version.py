"""``orch version``: prints the versions of the client and the daemon."""

import argparse
import json
from typing import Final

import orch
from orch_cli.errors import EXIT_OK, note
from orch_cli.handler import CommandHandler
from orch_cli.output.inspection import chosen_template
from orch_proto.version import VERSION


def _configure_version(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--client", action="store_true", help="show only the client version")
    parser.add_argument(
        "-f", "--format", default="text", help="text, json or a Go template, such as {{.Server.Version}}"
    )


async def _run_version(arguments: argparse.Namespace) -> int:
    """Prints the versions of the client and the daemon. A missing daemon is not an error."""
    server = ""
    if not arguments.client:
        try:
            async with orch.connect_daemon(arguments.host) as daemon:
                server = (await daemon.info(timeout_s=5)).version
        except orch.OrchError as error:
            note(f"cannot get the daemon version: {error.why or error.what}")
    if template := chosen_template(arguments.format):
        fields = {"Client": {"Version": VERSION}}
        if server:
            fields["Server"] = {"Version": server}
        print(template.render(fields))
    elif arguments.format == "json":
        print(json.dumps({"client": VERSION, "daemon": server or None}))
    else:
        print(f"orch {VERSION}")
        if server:
            print(f"orchd {server}")
    return EXIT_OK


SHOW_VERSION: Final = CommandHandler(_configure_version, _run_version)
