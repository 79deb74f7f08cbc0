"""``orch secret`` and ``orch config``. They work alike, except that a secret's data cannot be read back."""

from __future__ import annotations

import argparse
import sys
from typing import Final

from orch_cli.commands.inspect import run_inspect
from orch_cli.commands.objects import remove
from orch_cli.connection import calling, control
from orch_cli.errors import EXIT_OK, CliError, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.output.inspection import add_inspect_options
from orch_cli.output.listing import Listing, add_list_options, natural_key, print_listing
from orch_cli.output.units import format_ago
from orch_cli.queries import CALL_TIMEOUT_S, fetch, kind_name, parse_filters, parse_pairs, unwrap
from orch_model.templates import files
from orch_proto import defaults
from orch_proto.control_pb2 import CreateRequest, Spec
from orch_proto.objects_pb2 import Config, Secret
from orch_proto.specs_pb2 import ConfigSpec, SecretSpec
from orch_proto.types_pb2 import OBJECT_KIND_CONFIG, OBJECT_KIND_SECRET, Annotations, ObjectKind

_FILTERS = ("id", "name", "label", "stack")
SECRETS: Final = Listing(
    columns=(("ID", "ID"), ("Name", "NAME"), ("Driver", "DRIVER"), ("CreatedAt", "CREATED"), ("UpdatedAt", "UPDATED")),
    quiet="ID",
)
CONFIGS: Final = Listing(
    columns=(("ID", "ID"), ("Name", "NAME"), ("CreatedAt", "CREATED"), ("UpdatedAt", "UPDATED")),
    quiet="ID",
    extra=(("Digest", "DIGEST"),),
)


def _kind(arguments: argparse.Namespace) -> ObjectKind.ValueType:

    return OBJECT_KIND_SECRET if arguments.command_group == "secret" else OBJECT_KIND_CONFIG


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    add_list_options(parser, filters=True)


async def _run_ls(arguments: argparse.Namespace) -> int:
    """Lists secrets or configs by name."""
    filters = parse_filters(arguments.filter, _FILTERS)
    async with control(arguments.host) as stub:
        items = await fetch(stub, _kind(arguments), filters)
    rows = [
        {
            "ID": item.id,
            "Name": item.spec.annotations.name,
            "Driver": "",
            "CreatedAt": format_ago(item.meta.created_at_unix_ms),
            "UpdatedAt": format_ago(item.meta.updated_at_unix_ms),
            "Digest": item.content_digest if isinstance(item, Config) else "",
        }
        for item in items
        if isinstance(item, Secret | Config)
    ]
    listing = SECRETS if arguments.command_group == "secret" else CONFIGS
    print_listing(listing, sorted(rows, key=lambda row: natural_key(row["Name"])), arguments)
    return EXIT_OK


def _configure_create(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME")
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
    kind = _kind(arguments)
    secret = kind == OBJECT_KIND_SECRET
    data = read_data(arguments.file, defaults.SECRET_BYTES if secret else defaults.CONFIG_BYTES)
    annotations = Annotations(name=arguments.name, labels=parse_pairs(arguments.label, "label"))
    if secret:
        spec = Spec(secret=SecretSpec(annotations=annotations, data=data, templated=bool(arguments.template_driver)))
    else:
        spec = Spec(config=ConfigSpec(annotations=annotations, data=data, templated=bool(arguments.template_driver)))
    async with control(arguments.host) as stub:
        with calling(f"create the {kind_name(kind)} {arguments.name}"):
            response = await stub.Create(CreateRequest(spec=spec), timeout=CALL_TIMEOUT_S)
    item = unwrap(response.object)
    assert isinstance(item, Secret | Config)
    print(item.id)
    return EXIT_OK


def read_data(path: str, limit: int) -> bytes:
    """Reads a file, or standard input for ``-``.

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
        try:
            with open(path, "rb") as stream:
                data = stream.read(limit + 1)
        except OSError as error:
            raise CliError(f"cannot read {path}", error.strerror or str(error), "check the path") from error
    if len(data) > limit:
        raise CliError(f"{path} is too large", f"the limit is {limit} bytes", "use a volume instead")
    return data


def _configure_references(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="NAME", nargs="+", help="name, ID or ID prefix")


def _configure_inspect(parser: argparse.ArgumentParser) -> None:
    _configure_references(parser)
    add_inspect_options(parser)


async def _run_rm(arguments: argparse.Namespace) -> int:

    return await remove(arguments, _kind(arguments))


LS: Final = CommandHandler(_configure_ls, _run_ls)
CREATE: Final = CommandHandler(_configure_create, _run_create)
INSPECT: Final = CommandHandler(_configure_inspect, run_inspect)
RM: Final = CommandHandler(_configure_references, _run_rm)
