"""``orch image history``: shows the instruction that created each layer."""

import argparse
import json
from collections.abc import Iterable, Mapping
from typing import Any, Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing, truncated_to
from orch_cli.output.units import format_ago, format_size, format_time
from orch_cli.workloads import suggesting_command
from orch_docker.images import history_documents

_HISTORY_COLUMNS: Final = Listing[Mapping[str, Any]](
    columns=(
        Column("CreatedSince", "CREATED", lambda step: format_ago(step["Created"] * 1000)),
        Column("CreatedBy", "CREATED BY", lambda step: " ".join(step["CreatedBy"].split()), shorten=truncated_to(60)),
        Column("Size", "SIZE", lambda step: format_size(step["Size"])),
        Column("Comment", "COMMENT", lambda step: step["Comment"]),
    ),
    quiet="CreatedBy",
    extra=(Column("CreatedAt", "CREATED AT", lambda step: format_time(step["Created"] * 1000)),),
)


def _configure_history(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("reference", metavar="IMAGE", help="name or ID of the image")
    parser.add_argument("--node", default="", metavar="NODE", help="node to use (default: any that has the image)")
    add_list_options(parser, quiet="the instructions that created the layers", no_trunc=True)


async def _run_history(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster, suggesting_command(cluster, "history", arguments.reference):
        found = (await cluster.images.inspect(arguments.reference, node=arguments.node))[0]
    rows = history_rows(json.loads(found.config_json or b"{}"), found.layer_bytes, no_trunc=arguments.no_trunc)
    print_listing(_HISTORY_COLUMNS, rows, arguments)
    return EXIT_OK


def history_rows(config: Mapping[str, Any], layer_bytes: Iterable[int], *, no_trunc: bool) -> list[dict[str, str]]:
    """Returns the rows of ``orch image history``: one for each build step of the image, newest first.

    `config` is the image's OCI configuration, and `layer_bytes` has the size of each layer. A layer without a history
    entry is shown as ``<missing>``.
    """
    return _HISTORY_COLUMNS.rows(history_documents(config, layer_bytes), no_trunc=no_trunc)


HISTORY: Final = CommandHandler(_configure_history, _run_history)
