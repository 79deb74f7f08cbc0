"""``orch secret`` and ``orch config``: lists, creates and removes secrets and configs.

Both groups share these handlers. They work alike, except that a secret's data cannot be read back.
"""

import argparse
import sys
from functools import partial
from typing import Any, Final

import orch
from orch_cli.connection import apply_to_references, connect
from orch_cli.errors import EXIT_OK, CliError, UsageError, path_errors
from orch_cli.handler import CommandHandler
from orch_cli.options.filters import read_filters, take_for_manager
from orch_cli.options.values import parse_pairs
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.units import format_ago
from orch_docker.filters import filter_keys
from orch_docker.list_filters import SECRET_CONFIG_FILTERS, secret_or_config_matches
from orch_model.labels import is_obsolete
from orch_model.templates import files
from orch_proto import defaults
from orch_proto.objects_pb2 import Config, Secret
from orch_support.text import natural_key

_BOTH: Final = Listing[Secret | Config](
    columns=(
        Column("ID", "ID", lambda item: item.id),
        Column("Name", "NAME", lambda item: item.spec.annotations.name),
        Column("Driver", "DRIVER", lambda _: ""),
        Column("CreatedAt", "CREATED", lambda item: format_ago(item.meta.created_at_unix_ms)),
        Column("UpdatedAt", "UPDATED", lambda item: format_ago(item.meta.updated_at_unix_ms)),
    ),
    quiet="ID",
    extra=(Column("Digest", "DIGEST", lambda item: item.content_digest if isinstance(item, Config) else ""),),
)
SECRETS: Final = Listing(_BOTH.columns, quiet="ID")
CONFIGS: Final = Listing(_BOTH.select("ID", "Name", "CreatedAt", "UpdatedAt"), quiet="ID", extra=_BOTH.extra)


def _objects(cluster: orch.Client, arguments: argparse.Namespace) -> orch.DataObjects[Any]:
    return cluster.secrets if arguments.command_group == "secret" else cluster.configs


async def _run_ls(arguments: argparse.Namespace) -> int:
    """Lists the secrets or configs sorted by name, except those that a deploy has superseded or pruned."""
    filters = read_filters(arguments)
    async with connect(arguments) as cluster:
        items = await _objects(cluster, arguments).list(*take_for_manager(filters, "stack"), brief=True)
    rows = _BOTH.rows(item for item in items if not is_obsolete(item) and secret_or_config_matches(filters, item))
    listing = SECRETS if arguments.command_group == "secret" else CONFIGS
    print_listing(listing, sorted(rows, key=lambda row: natural_key(row["Name"])), arguments)
    return EXIT_OK


def _configure_create(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="the name by which services refer to it")
    parser.add_argument("file", metavar="FILE", nargs="?", default="-", help="file with the data (default: stdin)")
    parser.add_argument(
        "-l", "--label", action="append", default=[], metavar="NAME=VALUE", help="set a label (repeatable)"
    )
    parser.add_argument(
        "--template-driver",
        choices=(files.DRIVER,),
        help="expand placeholders in the data for each task",
    )


async def _run_create(arguments: argparse.Namespace) -> int:
    """Creates a secret or config and prints its ID."""
    limit = defaults.SECRET_BYTES if arguments.command_group == "secret" else defaults.CONFIG_BYTES
    data = read_data(arguments.file, limit)
    labels = parse_pairs(arguments.label, "label")
    async with connect(arguments) as cluster:
        created = await _objects(cluster, arguments).create(
            arguments.name, data, labels=labels, templated=bool(arguments.template_driver)
        )
    print(created.value.id)
    return EXIT_OK


def read_data(path: str, limit: int) -> bytes:
    """Reads the data of a new secret or config from a file, or from standard input for ``-``.

    Raises:
        CliError: the data is unreadable or larger than ``limit`` bytes.
        UsageError: standard input is a terminal.
    """
    if path == "-":
        if sys.stdin.isatty():
            raise UsageError(
                "standard input is a terminal", "expected the data to store", "specify a file, or use a pipe"
            )
        data = sys.stdin.buffer.read(limit + 1)
    else:
        with path_errors(f"read {path}"), open(path, "rb") as stream:
            data = stream.read(limit + 1)
    if len(data) > limit:
        raise CliError(f"{path} is too large", f"the limit is {limit} bytes", "use a volume instead")
    return data


def _configure_references(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="NAME", nargs="+", help="name, ID or ID prefix")


async def _run_rm(arguments: argparse.Namespace) -> int:
    return await apply_to_references(lambda cluster, name: _objects(cluster, arguments).remove(name), arguments)


LS: Final = CommandHandler(partial(add_list_options, filters=SECRET_CONFIG_FILTERS | filter_keys("stack")), _run_ls)
CREATE: Final = CommandHandler(_configure_create, _run_create)
RM: Final = CommandHandler(_configure_references, _run_rm)
