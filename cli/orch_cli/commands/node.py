"""``orch node``: lists, updates and removes nodes."""

import argparse
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import orch
from orch_cli.connection import apply_to_references, connect, for_each
from orch_cli.errors import EXIT_OK, UsageError, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.filters import read_filters
from orch_cli.options.nodes import AVAILABILITIES, parse_availability
from orch_cli.options.values import parse_pairs
from orch_cli.output.listing import Column, Listing, add_list_options, flag_text, print_listing
from orch_cli.output.objects import add_json_option, print_json
from orch_cli.output.tasks import add_task_list_options, print_tasks, read_task_filters, select_tasks
from orch_cli.output.transfers import print_volumes, transfer_display
from orch_cli.output.units import format_memory
from orch_cli.output.waiting import Waiter, add_wait_options
from orch_docker.filters import Filters
from orch_docker.list_filters import NODE_FILTERS, node_matches
from orch_model.enums import enum_word
from orch_model.generic_resources import values_by_kind
from orch_model.nodes import node_availability, node_problems, node_status
from orch_proto.daemon_pb2 import MembershipState
from orch_proto.objects_pb2 import Node, Reachability
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NodeRole, NodeSpec
from orch_support.text import natural_key


class _ListedNode(NamedTuple):
    node: Node
    #: Whether this node is the manager that served the request.
    is_self: bool


def _manager_status(node: Node) -> str:
    if node.role != NODE_ROLE_MANAGER and not node.HasField("manager"):
        return ""
    return "Leader" if node.manager.leader else enum_word(Reachability, node.manager.reachability).capitalize()


def _generic_resources(node: Node) -> str:
    return " ".join(f"{kind}={value}" for kind, value in values_by_kind(node.description.resources.generic).items())


NODES: Final = Listing[_ListedNode](
    columns=(
        Column("ID", "ID", lambda each: f"{each.node.id} *" if each.is_self else each.node.id),
        Column("Hostname", "HOSTNAME", lambda each: each.node.description.hostname),
        Column("Status", "STATUS", lambda each: node_status(each.node).capitalize()),
        Column("Availability", "AVAILABILITY", lambda each: node_availability(each.node).capitalize()),
        Column("ManagerStatus", "MANAGER STATUS", lambda each: _manager_status(each.node)),
        Column("EngineVersion", "ENGINE VERSION", lambda each: each.node.description.engine.version),
    ),
    quiet="PlainID",
    extra=(
        Column("Self", "SELF", lambda each: flag_text(each.is_self)),
        Column("TLSStatus", "TLS STATUS", lambda each: "Ready" if each.node.certificate.certificate_pem else ""),
        Column("PlainID", "ID", lambda each: each.node.id),
        Column("Problems", "PROBLEMS", lambda each: node_problems(each.node)),
        Column("Address", "ADDRESS", lambda each: each.node.status.address),
        Column("CPUs", "CPUS", lambda each: f"{each.node.description.resources.nano_cpus / 1e9:g}"),
        Column("Memory", "MEMORY", lambda each: format_memory(each.node.description.resources.memory_bytes)),
        Column("GenericResources", "GENERIC RESOURCES", lambda each: _generic_resources(each.node)),
    ),
)


async def _run_ls(arguments: argparse.Namespace) -> int:
    filters = read_filters(arguments)
    # In Docker, the `label` filter matches the daemon's labels. orchd has none, so here it matches the node's labels.
    labels = Filters({"node.label": filters.pop("label")}, NODE_FILTERS)
    async with connect(arguments) as cluster:
        nodes = await cluster.nodes.list()
        info = await cluster.cluster.info()
    nodes = [node for node in nodes if node_matches(filters, node) and node_matches(labels, node)]
    rows = NODES.rows(_ListedNode(node, is_self=node.id == info.node_id) for node in nodes)
    listing = NODES.also_showing("Problems") if any(row["Problems"] for row in rows) else NODES
    print_listing(listing, sorted(rows, key=lambda row: natural_key(row["Hostname"])), arguments)
    return EXIT_OK


def _configure_ps(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "references",
        metavar="NODE",
        nargs="*",
        help="name, ID or ID prefix (default: the node of the manager that answers)",
    )
    add_task_list_options(parser)


async def _run_ps(arguments: argparse.Namespace) -> int:
    for_manager, filters = read_task_filters(arguments)
    nodes: dict[str, Node] = {}
    async with connect(arguments) as cluster:

        async def handle(reference: str) -> None:
            node = await cluster.nodes.get(reference)
            nodes[node.id] = node

        status = await for_each(arguments.references or ["self"], handle)
        where = {} if any(each.key == "node" for each in for_manager) else {"node": list(nodes)}
        tasks = select_tasks(filters, await cluster.tasks.list(*for_manager, brief=True, **where))
    print_tasks([task for task in tasks if task.node_id in nodes], nodes, arguments)
    return status


# ---- changes -----------------------------------------------------------------------------------------


def _configure_update(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("reference", metavar="NODE", help="name, ID, ID prefix or self")
    parser.add_argument(
        "--availability",
        choices=AVAILABILITIES,
        help="active, pause (no new tasks) or drain (move tasks away; `orch node drain` also waits)",
    )
    parser.add_argument("--label-add", action="append", default=[], metavar="NAME=VALUE", help="set a label")
    parser.add_argument("--label-rm", action="append", default=[], metavar="NAME", help="remove a label")
    parser.add_argument("--hostname", default="", metavar="NAME", help="rename the node; constraints use the new name")
    _add_force(parser)


def _add_force(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-f",
        "--force",
        action="store_true",
        help="drain even if tasks would be separated from the data in their local volumes",
    )


async def _run_update(arguments: argparse.Namespace) -> int:
    labels = parse_pairs(arguments.label_add, "label")
    has_options = arguments.availability or labels or arguments.hostname or arguments.label_rm
    if not has_options:
        raise UsageError("nothing to change", "no options were given", "see `orch node update --help`")

    def edit(spec: NodeSpec) -> None:
        if arguments.availability:
            spec.availability = parse_availability(arguments.availability)
        spec.annotations.name = arguments.hostname or spec.annotations.name
        spec.annotations.labels.update(labels)
        for name in arguments.label_rm:
            if name not in spec.annotations.labels:
                raise UsageError(
                    f"cannot remove the label {name!r}",
                    "the node does not have it",
                    "`orch node inspect` shows its labels",
                )
            del spec.annotations.labels[name]

    async with connect(arguments) as cluster:
        result = await cluster.nodes.edit(arguments.reference, edit, force=arguments.force)
    warn(*result.warnings)
    print(arguments.hostname or arguments.reference)
    return EXIT_OK


def _configure_references(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="NODE", nargs="+", help="name, ID, ID prefix or self")


def _configure_drain(parser: argparse.ArgumentParser) -> None:
    _configure_references(parser)
    _add_force(parser)
    parser.add_argument("--move-volumes", action="store_true", help="first move the node's volumes to other nodes")
    add_wait_options(parser, "the tasks to move")


async def _run_drain(arguments: argparse.Namespace) -> int:
    waiter = Waiter(arguments)
    drained: list[Node] = []
    async with connect(arguments, waiter.on_notice) as cluster:

        async def drain(reference: str) -> None:
            if arguments.move_volumes:
                with transfer_display() as show:
                    moved = await cluster.nodes.move_volumes(
                        reference, force=arguments.force, avoid=arguments.references, on_progress=show
                    )
                print_volumes("Moved", moved)
            result = await cluster.nodes.drain(reference, force=arguments.force)
            drained.append(result.value)
            warn(*result.warnings)
            print(reference, flush=True)

        # Mark all nodes as draining before waiting, so that no task moves to a node that is about to be drained.
        status = await for_each(arguments.references, drain)
        if not drained:
            return status
        # Wait with the full timeout, because moving the volumes may have taken hours.
        updates = cluster.nodes.follow_drain(*drained, timeout_s=waiter.timeout_s)
        subject = f"the drain of {', '.join(node.description.hostname for node in drained)}"
        return await waiter.wait(cluster, updates, subject, "orch ps") or status


async def _run_activate(arguments: argparse.Namespace) -> int:
    async def activate(cluster: orch.Client, reference: str) -> None:
        warn(*(await cluster.nodes.activate(reference)).warnings)

    return await apply_to_references(activate, arguments)


async def _set_roles(arguments: argparse.Namespace, *, role: str) -> int:
    last_warnings: list[str] = []
    async with connect(arguments) as cluster:
        change = cluster.nodes.promote if role == "manager" else cluster.nodes.demote

        async def handle(reference: str) -> None:
            result = await change(reference)
            if result:  # Keep only the last change's warnings, because only the final number of managers matters.
                last_warnings[:] = result.warnings
            print(f"Node {reference} will become a {role}." if result else f"Node {reference} is already a {role}.")

        status = await for_each(arguments.references, handle)
    warn(*last_warnings)
    return status


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    _configure_references(parser)
    force = "remove a node that is not down or has data, or a manager that cannot be demoted"
    parser.add_argument("-f", "--force", action="store_true", help=force)
    rejoin = "keep the node's volumes and labels for the next host that joins with its name; rotates the worker token"
    parser.add_argument("--rejoin", action="store_true", help=rejoin)


async def _run_rm(arguments: argparse.Namespace) -> int:
    last_warnings: list[str] = []

    async def remove(cluster: orch.Client, reference: str) -> None:
        # When several nodes are removed, only the last warnings about the number of managers matter. Planning the
        # removal first identifies those warnings, so that the warnings about lost data are still printed for every
        # node.
        about_managers: list[str] = []
        if arguments.force and len(arguments.references) > 1:
            with suppress(orch.OrchError):  # If planning fails, the removal below reports the error.
                about_managers += (await cluster.nodes.plan_removal(reference, force=True)).warnings
        warnings = await cluster.nodes.remove(reference, force=arguments.force, rejoin=arguments.rejoin)
        warn(*(each for each in warnings if each not in about_managers))
        if about_managers:
            last_warnings[:] = about_managers

    status = await apply_to_references(remove, arguments)
    warn(*last_warnings)
    return status


# ---- info --------------------------------------------------------------------------------------------


async def _run_info(arguments: argparse.Namespace) -> int:
    async with orch.connect_daemon(arguments.host) as daemon:
        info = await daemon.info()
    if arguments.format == "json":
        print_json(info)
        return EXIT_OK
    lines = [
        ("State", enum_word(MembershipState, info.state)),
        ("Node", info.node_id),
        ("Cluster", info.cluster_id),
        ("Role", enum_word(NodeRole, info.role)),
        ("Host", info.hostname),
        ("Version", info.version),
        ("Manager", "running" if info.manager_running else "not running"),
        ("Session", "connected" if info.session_connected else "not connected"),
        ("Error", info.error),
    ]
    print("\n".join(f"{label + ':':<10} {value}" for label, value in lines if value))
    return EXIT_OK


LS: Final = CommandHandler(partial(add_list_options, filters=NODE_FILTERS), _run_ls)
PS: Final = CommandHandler(_configure_ps, _run_ps)
UPDATE: Final = CommandHandler(_configure_update, _run_update)
DRAIN: Final = CommandHandler(_configure_drain, _run_drain)
ACTIVATE: Final = CommandHandler(_configure_references, _run_activate)
PROMOTE: Final = CommandHandler(_configure_references, partial(_set_roles, role="manager"))
DEMOTE: Final = CommandHandler(_configure_references, partial(_set_roles, role="worker"))
RM: Final = CommandHandler(_configure_rm, _run_rm)
INFO: Final = CommandHandler(add_json_option, _run_info)
