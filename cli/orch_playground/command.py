"""The ``orch playground`` command line."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from ipaddress import AddressValueError, IPv4Network, NetmaskValueError
from typing import Any, Final

from orch_playground import cluster, delays, faults, lifecycle, partition, power, record, status, tools
from orch_playground.layout import DEFAULT_NAME, DEFAULT_SUBNET, Layout, NodeLayout
from orch_playground.record import PlaygroundRecord
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OrchError, PermissionDenied
from orch_support.text import parse_boolean

_NODE_HELP: Final = "node-1, or 1"
_SWITCH: Final[dict[str, Any]] = {
    "nargs": "?",
    "const": True,
    "default": False,
    "type": parse_boolean,
    "metavar": "BOOL",
}
_Action = Callable[[argparse.Namespace, list[str]], int]


def run(argv: Sequence[str]) -> int:
    """Runs ``orch playground ARGV``. Returns 0 on success, 1 on failure and 2 on a usage error."""
    words, command = _split_command(list(argv))
    try:
        options = _parser().parse_args(words)
    except SystemExit as usage:
        return usage.code if isinstance(usage.code, int) else 2
    action: _Action = options.action
    try:
        _require_root()
        return action(options, command)
    except OrchError as error:
        print(f"orch: {error}", file=sys.stderr)
        return 1


def _split_command(argv: list[str]) -> tuple[list[str], list[str]]:
    if "--" not in argv:
        return argv, []
    middle = argv.index("--")
    return argv[:middle], argv[middle + 1 :]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="orch playground", description="Run a whole cluster on this machine, for experiments and failure testing."
    )
    commands = parser.add_subparsers(metavar="COMMAND", required=True)

    def add(name: str, action: _Action, text: str, epilog: str = "") -> argparse.ArgumentParser:
        command = commands.add_parser(name, help=text, description=text, epilog=epilog)
        command.add_argument("--name", default=DEFAULT_NAME, help=f"playground name (default: {DEFAULT_NAME})")
        command.set_defaults(action=action)
        return command

    _configure_up(add("up", _up, "Create a playground and wait until its cluster is ready."))
    add("down", _down, "Remove a playground and all its data, even if it is broken.")
    add("status", _status, "Show a playground's nodes and injected faults.")
    add("env", _env, "Print shell commands that point orch and docker at a working manager.")
    _configure_kill(add("kill", _kill, "Simulate a power failure on a node, or send a signal to one of its processes."))
    start = add("start", _start, "Restart nodes or daemons that were killed.")
    start.add_argument("nodes", metavar="NODE", nargs="*", help=f"{_NODE_HELP} (default: all that are not running)")
    execute = add("exec", _exec, "Run a command on a node: exec NODE -- COMMAND")
    execute.add_argument("node", metavar="NODE", help=_NODE_HELP)
    part = add(
        "partition",
        _partition,
        "Drop traffic between nodes, replacing any previous partition. The host can still reach all nodes.",
        "'node-1,node-2|node-3' separates groups; 'node-1>node-2' drops traffic from node-1 to node-2 only; "
        "'node-3' isolates that node. Other links are unaffected. Quote the expression.",
    )
    part.add_argument("expressions", metavar="EXPRESSION", nargs="+", help="the nodes to separate")
    delay = add(
        "delay",
        _delay,
        "Delay packets to and from nodes. The round-trip time grows by twice the delay.",
    )
    delay.add_argument(
        "words",
        metavar="[NODE…] MS",
        nargs="+",
        help="a delay such as 50 or 1.5s, or 0 to remove it (default: all nodes)",
    )
    delay.add_argument("--jitter", default="0", metavar="MS", help="maximum random extra delay per packet")
    add("heal", _heal, "Remove all partitions and delays.")
    return parser


def _configure_up(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--managers", type=int, default=1, metavar="N", help="number of managers (default: 1)")
    parser.add_argument("--workers", type=int, default=0, metavar="N", help="number of workers (default: 0)")
    parser.add_argument(
        "--subnet", default=str(DEFAULT_SUBNET), help=f"subnet for the nodes (default: {DEFAULT_SUBNET})"
    )
    parser.add_argument("--metrics", **_SWITCH, help="expose metrics on the nodes' addresses")
    parser.add_argument(
        "--own-images",
        **_SWITCH,
        help="give each node its own image store instead of sharing one",
    )
    parser.add_argument(
        "--no-disks",
        **_SWITCH,
        help="keep the nodes' state in plain directories; kill then keeps unsynced data",
    )
    parser.add_argument("--no-cluster", **_SWITCH, help="start the daemons without creating a cluster")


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


def _require_root() -> None:
    if os.geteuid() != 0:
        raise PermissionDenied(
            "cannot use a playground", "network namespaces require root", "run the command with sudo"
        )


# ---- up, down ----------------------------------------------------------------------------------------


def _up(options: argparse.Namespace, _: list[str]) -> int:
    playground = PlaygroundRecord(
        _layout(options), managers=options.managers, show_metrics=options.metrics, share_images=not options.own_images
    )
    lifecycle.up(playground, make_cluster=not options.no_cluster, make_disks=not options.no_disks)
    print(_welcome(playground, in_cluster=not options.no_cluster))
    return 0


def _layout(options: argparse.Namespace) -> Layout:
    try:
        subnet = IPv4Network(options.subnet)
    except (AddressValueError, NetmaskValueError, ValueError) as error:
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
    if count > subnet.num_addresses // 4:
        raise InvalidArgument(
            f"cannot start {count} nodes", f"{subnet} has room for {subnet.num_addresses // 4}", "use --subnet"
        )
    return Layout(options.name, subnet, count)


def _welcome(playground: PlaygroundRecord, *, in_cluster: bool) -> str:
    layout = playground.layout
    option = record.name_option(layout.name)
    nodes = ", ".join(f"{node.hostname} at {node.address}" for node in layout.nodes)
    lines = [f"Playground {layout.name} is up: {nodes}.", ""]
    if in_cluster:
        lines += [
            "  Point the other commands at it:  " + f'eval "$(orch playground env{option})"',
            "  Deploy a stack:                  orch deploy compose-examples/hello/stack.yml",
            f"  Reach published ports at:        http://{layout.nodes[0].address}:PORT",
        ]
    else:
        lines += [f"  Create a cluster on node-1:      orch playground exec{option} node-1 -- orch cluster init"]
    if playground.show_metrics:
        lines += [f"  Watch it with Prometheus:        prometheus --config.file={layout.scrape_file}"]
    return "\n".join([*lines, f"  Remove it all:                   orch playground down{option}"])


def _down(options: argparse.Namespace, _: list[str]) -> int:
    existed = lifecycle.down(options.name)
    print(f"Playground {options.name} removed." if existed else f"There is no playground {options.name}.")
    return 0


# ---- status, env, exec -------------------------------------------------------------------------------


def _status(options: argparse.Namespace, _: list[str]) -> int:
    rows = asyncio.run(status.rows(record.load(options.name)))
    widths = [max(len(row[column]) for row in [status.COLUMNS, *rows]) for column in range(len(status.COLUMNS))]
    for row in [status.COLUMNS, *rows]:
        print("   ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
    return 0


def _env(options: argparse.Namespace, _: list[str]) -> int:
    playground = record.load(options.name)
    response = asyncio.run(cluster.find_responsive_manager(playground))
    if response is None:
        raise FailedPrecondition(
            f"cannot find a manager in playground {options.name}",
            "no manager responds",
            f"check it with: orch playground status{record.name_option(options.name)}",
        )
    print(f"export ORCH_HOST=unix://{response[0].manager_socket}")
    print(f"export DOCKER_HOST=unix://{response[0].docker_socket}")
    return 0


def _exec(options: argparse.Namespace, command: list[str]) -> int:
    if not command:
        raise InvalidArgument(
            "nothing to run", "no command was given", "put it after two hyphens: exec node-1 -- ip address"
        )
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
    os.execve(enter[0], [*enter, "--", *command], _environment(node))  # noqa: S606 - runs the user's command


def _environment(node: NodeLayout) -> dict[str, str]:
    """Returns an environment in which `orch` is this installation and connects to ``node``."""
    own_directory = str(tools.scripts_directory())
    path = os.pathsep.join([own_directory, os.environ.get("PATH", os.defpath)])
    return {
        **os.environ,
        "PATH": path,
        "ORCH_HOST": f"unix://{node.manager_socket}",
        "DOCKER_HOST": f"unix://{node.docker_socket}",
    }


# ---- failures ----------------------------------------------------------------------------------------


def _kill(options: argparse.Namespace, _: list[str]) -> int:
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


def _start(options: argparse.Namespace, _: list[str]) -> int:
    playground = record.load(options.name)
    nodes = [playground.layout.node(name) for name in options.nodes]
    started = {node: power.start(playground, node) for node in nodes or playground.layout.nodes}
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


def _partition(options: argparse.Namespace, _: list[str]) -> int:
    playground = record.load(options.name)
    cuts = partition.parse(playground.layout, options.expressions)
    with record.lock(playground.layout):
        partition.apply(playground.layout, cuts)
        faults.save(playground.layout, replace(faults.load(playground.layout), cuts=cuts))
    for node in playground.layout.nodes:
        words = partition.describe(cuts, node.hostname)
        if words:
            print(f"{node.hostname}: {words}")
    return 0


def _delay(options: argparse.Namespace, _: list[str]) -> int:
    playground = record.load(options.name)
    *names, time = options.words
    nodes = [playground.layout.node(name) for name in names] or playground.layout.nodes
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


def _heal(options: argparse.Namespace, _: list[str]) -> int:
    playground = record.load(options.name)
    with record.lock(playground.layout):
        partition.apply(playground.layout, frozenset())
        delays.apply(playground.layout, {})
        faults.save(playground.layout, faults.Faults())
    print("All nodes can reach each other.")
    return 0
