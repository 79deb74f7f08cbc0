"""``orch playground``: a whole cluster on this machine, for experiments and failure testing."""

import argparse
import asyncio
import os
import shlex
import sys
from collections.abc import Callable
from dataclasses import replace
from ipaddress import IPv4Network
from typing import Final

from orch import FailedPrecondition, InvalidArgument, PermissionDenied
from orch_cli.errors import UsageError
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import table_lines
from orch_playground import (
    cluster,
    delays,
    disk,
    etcd,
    faults,
    host_process,
    lifecycle,
    partition,
    power,
    record,
    status,
    tools,
)
from orch_playground.layout import (
    DEFAULT_NAME,
    DEFAULT_SUBNET,
    NAME_VARIABLE,
    Layout,
    NodeLayout,
    check_room,
    selected_name,
)
from orch_playground.record import PlaygroundRecord

_NODE_HELP: Final = "node-1, or 1; etcd1 for a member of etcd"


def _handler(
    run: Callable[[argparse.Namespace], int],
    configure: Callable[[argparse.ArgumentParser], None] = lambda _: None,
    *,
    options_first: bool = False,
) -> CommandHandler:
    """Builds the `CommandHandler` for an ``orch playground`` command.

    The handler adds the ``--name`` option. Before it calls `run`, it refuses ``--host`` and checks that the user is
    root on Linux.
    """

    def configure_with_name(parser: argparse.ArgumentParser) -> None:
        name_help = f"playground name (default: ${NAME_VARIABLE}, or {DEFAULT_NAME})"
        parser.add_argument("--name", default=selected_name(), help=name_help)
        configure(parser)

    def check_and_run(options: argparse.Namespace) -> int:
        if options.host:
            raise UsageError(
                "--host cannot be used with playground", "a playground is always on this machine", "omit --host"
            )
        _require_root()
        return run(options)

    return CommandHandler(configure_with_name, check_and_run, options_first)


def _configure_up(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--managers", type=int, default=1, metavar="N", help="number of managers (default: 1)")
    parser.add_argument("--workers", type=int, default=0, metavar="N", help="number of workers (default: 0)")
    parser.add_argument(
        "--subnet", default=str(DEFAULT_SUBNET), help=f"subnet for the nodes (default: {DEFAULT_SUBNET})"
    )
    parser.add_argument("--metrics", action="store_true", help="expose metrics on the nodes' addresses")
    parser.add_argument(
        "--own-images",
        action="store_true",
        help="give each node its own image store instead of sharing one",
    )
    parser.add_argument(
        "--no-disks",
        action="store_true",
        help="keep the nodes' state in plain directories; kill then keeps unsynced data",
    )
    parser.add_argument("--no-cluster", action="store_true", help="start the daemons without creating a cluster")
    parser.add_argument(
        "--datastore",
        choices=("embedded", "etcd"),
        default="embedded",
        help="where the cluster keeps its state; etcd starts the members etcd1 to etcd3 (default: embedded)",
    )
    parser.add_argument(
        "--etcd", action="store_true", help="start the members of etcd even if the cluster does not use them"
    )


def _configure_add(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--no-cluster", action="store_true", help="start the daemon without joining the cluster")


def _configure_kill(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("node", metavar="NODE", help=_NODE_HELP)
    parser.add_argument(
        "-s", "--signal", default="KILL", help="KILL (default), STOP, CONT, TERM or another, by name or number"
    )
    parser.add_argument(
        "--part",
        choices=power.PARTS,
        default=power.WHOLE_NODE,
        help="all (default): the whole node with its containers, as if the host lost power; or one of its processes",
    )


def _configure_disk(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("node", metavar="NODE", help=_NODE_HELP)
    parser.add_argument(
        "state",
        metavar="STATE",
        choices=[state.value for state in disk.State],
        help="dead, read-only, hang (writes block), or ok, which restarts a node whose disk is dead or read-only",
    )


def _configure_start(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("nodes", metavar="NODE", nargs="*", help=f"{_NODE_HELP} (default: all that are not running)")


def _configure_exec(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [--name NAME] NODE -- COMMAND ..."
    parser.add_argument("node", metavar="NODE", help=_NODE_HELP)
    parser.add_argument("command", metavar="COMMAND", nargs=argparse.REMAINDER, help="the command and its arguments")


def _configure_partition(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("expressions", metavar="EXPRESSION", nargs="+", help="the nodes to separate")
    parser.epilog = (
        "'node-1,node-2|node-3' separates groups; 'node-1>node-2' drops traffic from node-1 to node-2 only; "
        "'node-3' isolates that node. Other links are unaffected, and the host can still reach all nodes. "
        "Quote the expression."
    )


def _configure_delay(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [--name NAME] [--jitter MS] [NODE ...] MS"
    parser.add_argument(
        "words",
        metavar="[NODE ...] MS",
        nargs="+",
        help="a delay such as 50 or 1.5s, or 0 to remove it (default: all nodes)",
    )
    parser.add_argument("--jitter", default="0", metavar="MS", help="maximum random extra delay per packet")
    parser.epilog = "The round-trip time grows by twice the delay."


def _require_root() -> None:
    if sys.platform != "linux":
        raise FailedPrecondition("cannot use a playground", "it needs Linux", "run the command in a virtual machine")
    if os.geteuid() != 0:
        raise PermissionDenied(
            "cannot use a playground", "network namespaces require root", "run the command with sudo"
        )


# ---- up, down ----------------------------------------------------------------------------------------


def _up(options: argparse.Namespace) -> int:
    playground = PlaygroundRecord(
        _layout(options), managers=options.managers, show_metrics=options.metrics, share_images=not options.own_images
    )
    on_etcd = options.datastore == "etcd"
    lifecycle.up(playground, make_cluster=not options.no_cluster, make_disks=not options.no_disks, on_etcd=on_etcd)
    print(_welcome(playground, in_cluster=not options.no_cluster, on_etcd=on_etcd))
    return 0


def _layout(options: argparse.Namespace) -> Layout:
    try:
        subnet = IPv4Network(options.subnet)
    except ValueError as error:
        raise InvalidArgument(
            f"cannot use {options.subnet} for a playground", str(error), "use CIDR notation, such as 172.31.250.0/24"
        ) from error
    if options.managers < 1 or options.workers < 0:
        raise InvalidArgument(
            f"cannot start {options.managers} managers and {options.workers} workers",
            "a cluster needs at least one manager",
            "omit both options for a single manager",
        )
    count = options.managers + options.workers
    check_room(subnet, count)
    return Layout(options.name, subnet, count, has_etcd=options.etcd or options.datastore == "etcd")


def _welcome(playground: PlaygroundRecord, *, in_cluster: bool, on_etcd: bool) -> str:
    layout = playground.layout
    option = record.name_option(layout.name)
    nodes = ", ".join(f"{node.hostname} at {node.address}" for node in layout.hosts)
    lines = [f"Playground {layout.name} is up: {nodes}.", ""]
    datastore = " " + " ".join(etcd.options(layout))
    if in_cluster:
        lines += [
            "  Point the other commands at it:  " + f'eval "$(orch playground env{option})"',
            "  Deploy a Compose file:           orch deploy FILE",
            f"  Reach published ports at:        http://{layout.nodes[0].address}:PORT",
        ]
        if layout.has_etcd and not on_etcd:
            lines += [f"  Move the state to etcd:          orch cluster migrate{datastore}"]
    else:
        init = f"orch cluster init{datastore if on_etcd else ''}"
        lines += [f"  Create a cluster on node-1:      orch playground exec{option} node-1 -- {init}"]
    if playground.show_metrics:
        lines += [f"  Watch it with Prometheus:        prometheus --config.file={layout.scrape_file}"]
    return "\n".join([*lines, f"  Remove it all:                   orch playground down{option}"])


def _add(options: argparse.Namespace) -> int:
    node = lifecycle.add(options.name, join=not options.no_cluster)
    print(f"{node.hostname} is up at {node.address}{'' if options.no_cluster else ', and has joined the cluster'}.")
    return 0


def _down(options: argparse.Namespace) -> int:
    existed = lifecycle.down(options.name)
    print(f"Playground {options.name} removed." if existed else f"There is no playground {options.name}.")
    return 0


# ---- status, env, exec -------------------------------------------------------------------------------


def _status(options: argparse.Namespace) -> int:
    rows = asyncio.run(status.rows(record.load(options.name)))
    print("\n".join(table_lines(status.COLUMNS, rows)))
    return 0


def _env(options: argparse.Namespace) -> int:
    playground = record.load(options.name)
    response = asyncio.run(cluster.find_responsive_manager(playground))
    # The variables for etcd are useful even if no manager responds.
    variables = {**(_hosts(response[0]) if response else {}), **etcd.environment(playground.layout)}
    for name, value in variables.items():
        print(f"export {name}={shlex.quote(value)}")
    if response is None:
        raise cluster.no_manager_error(options.name)
    return 0


def _hosts(node: NodeLayout) -> dict[str, str]:
    """Returns the environment variables that point ``orch`` and ``docker`` at a playground's node."""
    return {"ORCH_HOST": f"unix://{node.manager_socket}", "DOCKER_HOST": f"unix://{node.docker_socket}"}


def _exec(options: argparse.Namespace) -> int:
    command = options.command
    if not command:
        raise InvalidArgument(
            "nothing to run", "no command was given", "put it after two hyphens: exec node-1 -- ip address"
        )
    if command[0].startswith("-"):
        raise UsageError(f"cannot run {command[0]}", "it is not a command", "put options before the node")
    playground = record.load(options.name)
    node = playground.layout.node(options.node)
    if not node.namespace_path.exists():
        raise FailedPrecondition(
            f"cannot enter {node.hostname}",
            "it is off",
            f"start it with: orch playground start{record.name_option(options.name)} {node.hostname}",
        )
    enter = [tools.find("nsenter"), f"--net={node.namespace_path}"]
    identity = record.daemon_of(node)
    if identity is not None and identity.is_alive():
        enter.append(f"--uts=/proc/{identity.pid}/ns/uts")
    os.execve(enter[0], [*enter, "--", *command], _environment(playground.layout, node))  # noqa: S606 - runs the user's command


def _environment(layout: Layout, node: NodeLayout) -> dict[str, str]:
    """Returns the environment for a command that ``orch playground exec`` runs on a node.

    This installation of orch comes first in ``PATH``, and ``orch`` and ``docker`` connect to that node.
    """
    own_directory = str(tools.scripts_directory())
    path = os.pathsep.join([own_directory, os.environ.get("PATH", os.defpath)])
    return {**os.environ, "PATH": path, **_hosts(node), **etcd.environment(layout)}


# ---- failures ----------------------------------------------------------------------------------------


def _kill(options: argparse.Namespace) -> int:
    number = power.signal_number(options.signal)
    playground = record.load(options.name)
    node = playground.layout.node(options.node)
    with record.lock(playground.layout):
        count = power.send(playground, node, options.part, number)
    what = node.hostname if options.part == power.WHOLE_NODE else f"{options.part} of {node.hostname}"
    processes = "1 process" if count == 1 else f"{count} processes"
    if not node.namespace_path.exists():
        print(f"{node.hostname} is off: {processes} terminated.")
    else:
        print(f"{number.name} was sent to {what}: {processes}.")
    return 0


def _disk(options: argparse.Namespace) -> int:
    playground = record.load(options.name)
    node = playground.layout.node(options.node)
    state = disk.State(options.state)
    with record.lock(playground.layout):
        if state != disk.State.OK:
            disk.fail(node, state)
            print(f"The disk of {node.hostname} has failed ({state}).")
            return 0
        disk.thaw(node)
        if disk.state_of(node) == disk.State.OK:
            print(f"The disk of {node.hostname} works.")
            return 0
        # As on a real host, a file system that has failed works again only after a reboot.
        power.power_off(node)
    return _start(argparse.Namespace(name=options.name, nodes=[options.node]))


def _start(options: argparse.Namespace) -> int:
    playground = record.load(options.name)
    nodes = [playground.layout.node(name) for name in options.nodes]
    started = {node: power.start(playground, node) for node in nodes or playground.layout.hosts}
    host_process.follow_routes(playground.layout)
    asyncio.run(
        cluster.wait_for_daemons(playground, [node for node, identity in started.items() if identity is not None])
    )
    for node, identity in started.items():
        if identity is not None:
            print(f"{node.hostname} started.")
        elif nodes:
            print(f"{node.hostname} is already running.")
    if not nodes and not any(started.values()):
        print("All nodes are already running.")
    return 0


def _partition(options: argparse.Namespace) -> int:
    playground = record.load(options.name)
    cuts = partition.parse(playground.layout, options.expressions)
    with record.lock(playground.layout):
        partition.apply(playground.layout, cuts)
        faults.save(playground.layout, replace(faults.load(playground.layout), cuts=cuts))
    for node in playground.layout.hosts:
        words = partition.describe(cuts, node.hostname)
        if words:
            print(f"{node.hostname}: {words}")
    return 0


def _delay(options: argparse.Namespace) -> int:
    playground = record.load(options.name)
    *names, time = options.words
    nodes = [playground.layout.node(name) for name in names] or playground.layout.hosts
    delay = faults.Delay(delays.parse_milliseconds(time), delays.parse_milliseconds(options.jitter))
    with record.lock(playground.layout):
        before = faults.load(playground.layout)
        requested = {**before.delays, **{node.hostname: delay for node in nodes}}
        slow = {
            name: node_delay for name, node_delay in requested.items() if node_delay.delay_ms or node_delay.jitter_ms
        }
        delays.apply(playground.layout, slow)
        faults.save(playground.layout, replace(before, delays=slow))
    for name, node_delay in sorted(slow.items()):
        print(f"{name}: packets are {node_delay}, each way")
    if not slow:
        print("No packets are delayed.")
    return 0


def _heal(options: argparse.Namespace) -> int:
    playground = record.load(options.name)
    with record.lock(playground.layout):
        partition.apply(playground.layout, frozenset())
        delays.apply(playground.layout, {})
        faults.save(playground.layout, faults.Faults())
    print("All nodes can reach each other.")
    return 0


UP: Final = _handler(_up, _configure_up)
ADD: Final = _handler(_add, _configure_add)
DOWN: Final = _handler(_down)
STATUS: Final = _handler(_status)
ENV: Final = _handler(_env)
KILL: Final = _handler(_kill, _configure_kill)
DISK: Final = _handler(_disk, _configure_disk)
START: Final = _handler(_start, _configure_start)
EXEC: Final = _handler(_exec, _configure_exec, options_first=True)
PARTITION: Final = _handler(_partition, _configure_partition)
DELAY: Final = _handler(_delay, _configure_delay)
HEAL: Final = _handler(_heal)
