"""``orch volume``: manages the volumes on nodes."""

import argparse
from typing import Final

from orch_cli.connection import connect, for_each
from orch_cli.errors import EXIT_ERROR, EXIT_OK, CliError, format_error, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.filters import add_prune_filter_option, read_filters, read_prune_filter
from orch_cli.options.nodes import add_node_filter, add_target_node
from orch_cli.options.values import parse_pairs
from orch_cli.output.listing import Column, Listing, add_list_options, labels_text, print_listing
from orch_cli.output.units import format_ago, format_size, format_time
from orch_cli.questions import add_yes_option, ask
from orch_docker.list_filters import VOLUME_FILTERS, VOLUME_PRUNE_FILTERS, select_volumes
from orch_model.volumes.copies import copy_state
from orch_proto.node_pb2 import LocalVolume
from orch_proto.types_pb2 import VOLUME_COPY_STATE_LOST
from orch_support.text import first_few, natural_key

_TASKS_SHOWN: Final = 4


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    add_node_filter(parser)
    add_list_options(parser, quiet="names", filters=VOLUME_FILTERS)


def _shows_sizes(arguments: argparse.Namespace) -> bool:
    """Returns whether the output of ``orch volume ls`` includes volume sizes, which are slow to measure."""
    if arguments.quiet:
        return False
    is_template = "{{" in arguments.format
    return not is_template or "Size" in arguments.format or "json" in arguments.format


def _used_by(volume: LocalVolume) -> str:
    tasks = sorted(volume.needed_by or volume.used_by, key=natural_key)
    return first_few(tasks, _TASKS_SHOWN)


def _size(volume: LocalVolume) -> str:
    return format_size(volume.size_bytes) if volume.HasField("size_bytes") and not volume.options else "-"


def _state(volume: LocalVolume) -> str:
    return volume.activity or ("unreachable" if volume.is_unseen else copy_state(volume))


def _standby(volume: LocalVolume) -> str:
    if volume.standby_node:
        standby = f"{volume.standby_node}, {format_ago(volume.standby_unix_ms)}"
        if volume.state == VOLUME_COPY_STATE_LOST:  # After a cluster restore, the time is that of the state's backup.
            standby += " or later"
        if volume.failover_obstacle:
            return f"{standby}, manual (see orch status)"
        return f"{standby}, automatic" if volume.is_leased else standby
    return "missing" if volume.standby_ms else "none"


VOLUMES: Final = Listing[LocalVolume](
    columns=(
        Column("Driver", "DRIVER", lambda volume: volume.driver or "local"),
        Column("Name", "VOLUME NAME", lambda volume: volume.name),
        Column("Node", "NODE", lambda volume: volume.node_hostname or volume.node_id),
        Column("Size", "SIZE", _size),
        Column("State", "STATE", _state),
        Column("Backup", "LAST BACKUP", lambda volume: format_ago(volume.last_backup_unix_ms) or "none"),
        Column("Standby", "STANDBY", _standby),
        Column("UsedBy", "USED BY", _used_by),
    ),
    quiet="Name",
    extra=(
        Column("Mountpoint", "MOUNTPOINT", lambda volume: volume.mountpoint),
        Column("CreatedAt", "CREATED AT", lambda volume: format_time(volume.created_at_unix_ms)),
        Column("Labels", "LABELS", lambda volume: labels_text(volume.labels)),
    ),
)


async def _run_ls(arguments: argparse.Namespace) -> int:
    filters = read_filters(arguments)
    async with connect(arguments) as cluster:
        volumes = await cluster.volumes.list(node=arguments.node, sizes=_shows_sizes(arguments))
    volumes = select_volumes(filters, volumes)
    rows = VOLUMES.rows(volumes)
    print_listing(VOLUMES, sorted(rows, key=lambda row: (natural_key(row["Name"]), row["Node"])), arguments)
    for volume in volumes:
        if volume.damage:
            warn(f"volume {volume.name} on {volume.node_hostname}: {volume.damage}")
    return EXIT_OK


# ---- create, prune -----------------------------------------------------------------------------------


def _configure_create(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "name", metavar="NAME", nargs="?", default="", help="name of the new volume (default: a random name)"
    )
    parser.add_argument("-d", "--driver", default="local", help="volume driver (only local exists)")
    parser.add_argument("--label", action="append", default=[], metavar="NAME=VALUE", help="add a label")
    parser.add_argument(
        "-o", "--opt", action="append", default=[], metavar="NAME=VALUE", help="driver option: type, device or o"
    )
    add_target_node(parser)


async def _run_create(arguments: argparse.Namespace) -> int:
    labels = parse_pairs(arguments.label, "label")
    options = parse_pairs(arguments.opt, "option")
    async with connect(arguments) as cluster:
        volume = await cluster.volumes.create(
            arguments.name, driver=arguments.driver, labels=labels, options=options, node=arguments.node
        )
    print(volume.name)
    return EXIT_OK


def _configure_prune(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-a", "--all", action="store_true", help="also remove named volumes that no service mounts")
    add_prune_filter_option(parser, VOLUME_PRUNE_FILTERS)
    add_yes_option(parser, "--all deletes named volumes")
    # Accepted because users are used to `docker volume prune -f`. It does not skip the confirmation of --all.
    parser.add_argument("-f", "--force", action="store_true", help=argparse.SUPPRESS)
    add_node_filter(parser)


async def _run_prune(arguments: argparse.Namespace) -> int:
    only = read_prune_filter(arguments)
    if arguments.all and not arguments.yes:
        volumes = "the unused volumes that match the filter" if arguments.filter else "all unused volumes"
        data = f"the data of {volumes} on {arguments.node or 'every node'}"
        if not ask(f"Delete {data}?", "nothing was removed", f"--all deletes {data}"):
            raise CliError("nothing was removed")
    async with connect(arguments) as cluster:
        nodes = await cluster.volumes.prune(named=arguments.all, only=only, node=arguments.node)
    for node in nodes:
        for name in node.value.deleted:
            print(f"Deleted: {name} ({node.hostname})")
    print(f"Freed: {format_size(sum(node.value.freed_bytes for node in nodes))}")
    return EXIT_OK


# ---- rm ----------------------------------------------------------------------------------------------


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", metavar="NAME", nargs="+", help="name of a volume")
    parser.add_argument("-f", "--force", action="store_true", help="ignore volumes that do not exist")
    add_node_filter(parser)


async def _run_rm(arguments: argparse.Namespace) -> int:
    silent: set[str] = set()
    async with connect(arguments) as cluster:

        async def handle(name: str) -> None:
            node, force = arguments.node, arguments.force
            silent.update(await cluster.volumes.remove(name, missing_ok=force, node=node, even_if_kept=bool(node)))
            print(name, flush=True)

        status = await for_each(arguments.names, handle)
    for node in sorted(silent):
        why = "its copies of these volumes were not removed"
        advice = f"repeat the command when the node is back, with --node {node}"
        note(format_error(f"node {node} is unreachable", why, advice))
    return EXIT_ERROR if silent else status


CREATE: Final = CommandHandler(_configure_create, _run_create)
PRUNE: Final = CommandHandler(_configure_prune, _run_prune)
LS: Final = CommandHandler(_configure_ls, _run_ls)
RM: Final = CommandHandler(_configure_rm, _run_rm)
