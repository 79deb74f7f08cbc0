"""``orch node add|upgrade``: installs orch on hosts through ssh (decision 93)."""

from __future__ import annotations

import argparse
import asyncio
import shlex
from collections.abc import Awaitable
from contextlib import AsyncExitStack
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_ERROR, EXIT_OK, CliError, print_error, warn
from orch_cli.handler import CommandHandler
from orch_cli.hosts import decisions
from orch_cli.hosts.decisions import SSH_LABEL, is_manager
from orch_cli.hosts.facts import ORCH, SYSTEM_HOST, read_facts
from orch_cli.hosts.shell import RootShell, piped, root_shell, ssh_command, ssh_host
from orch_cli.hosts.steps import check_schema_migration, install, refuse, report, settled_view, wait_until_ready
from orch_cli.options.nodes import add_availability
from orch_cli.options.values import parse_pairs
from orch_model.nodes import node_role
from orch_proto.ca_pb2 import JoinTokensResponse
from orch_proto.objects_pb2 import Node
from orch_proto.version import VERSION
from orch_support.cancellation import TaskGroup
from orch_support.errors import ExplainedError

_PARALLEL_HOSTS: Final = 16
#: How long an upgraded node must stay healthy. The leader needs some of it to notice a manager that has not returned.
_STEADY_S: Final = 5.0


async def _succeeds(step: Awaitable[None]) -> bool:
    """Prints the error of a step, so that the other hosts can continue."""
    try:
        await step
    except ExplainedError as error:
        print_error(error)
        return False
    return True


# ---- add ---------------------------------------------------------------------------------------------


def _configure_add(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "destinations",
        metavar="[USER@]HOST[:PORT]",
        nargs="+",
        help="host to install orch on; USER must be root or able to use sudo",
    )
    parser.add_argument(
        "--role", choices=("worker", "manager"), default="worker", help="role of the new nodes (default: worker)"
    )
    add_availability(parser)


async def _run_add(arguments: argparse.Namespace) -> int:
    destinations = list(dict.fromkeys(arguments.destinations))
    for destination in destinations:
        ssh_command(destination)  # refuses an invalid one before any login
    async with connect(arguments) as cluster, AsyncExitStack() as logins:
        addition = _Addition(cluster, await cluster.cluster.join_tokens(), arguments.role, arguments.availability)
        for node in filter(is_manager, await cluster.nodes.list()):
            running = node.description.engine.version
            if running not in ("", VERSION):
                why = f"this is orch {VERSION}, but manager {node.description.hostname} runs {running}"
                raise CliError("cannot add nodes", why, "use that version, or run `orch node upgrade` with the newer")
        shells: list[RootShell] = []

        async def log_in(destination: str) -> None:
            shells.append(await logins.enter_async_context(root_shell(destination)))

        for destination in destinations:
            await _succeeds(log_in(destination))
        async with TaskGroup() as group:
            results = [group.create_task(_succeeds(addition.add(shell))) for shell in shells]
        ready = [shell.name for shell, result in zip(shells, results, strict=True) if result.result()]
        if arguments.role == "manager":
            warn(*(await cluster.cluster.info()).warnings)
    failed = [each for each in destinations if each not in ready]
    if failed and len(destinations) > 1:
        raise CliError(f"{len(failed)} of {len(destinations)} hosts failed", ", ".join(failed))
    return EXIT_ERROR if failed else EXIT_OK


class _Addition:
    """Adds hosts to a cluster in one role."""

    def __init__(self, cluster: orch.Client, tokens: JoinTokensResponse, role: str, availability: str) -> None:
        self._cluster = cluster
        self._tokens = tokens
        self._role = role
        self._availability = availability
        self._permits = asyncio.Semaphore(_PARALLEL_HOSTS)
        #: The destination that has claimed each host name.
        self._names: dict[str, str] = {}

    async def add(self, shell: RootShell) -> None:
        """Takes a host from whichever state it is in to a node that is ready."""
        try:
            async with self._permits:
                node, is_new = await self._join(shell)
            self._claim(shell, node.description.hostname)
            if decisions.may_record_destination(node, adds_managers=self._role == "manager"):
                await self._record_destination(shell.name, node, is_new=is_new)
            await wait_until_ready(self._cluster, shell, node.id)
        except orch.OrchError as error:
            raise CliError(f"{shell.name}: {error.what}", error.why, error.advice) from error
        report(shell, f"{node.description.hostname} is ready as a {node_role(node)}")
        if self._role == "manager" and node_role(node) != "manager":
            warn(f"to make it a manager, run: orch node promote {node.description.hostname}")

    async def _record_destination(self, destination: str, node: Node, *, is_new: bool) -> None:
        """Labels a node with its destination, or prints how to if the host may be posing as that node."""
        name = node.description.hostname
        if is_new or decisions.names_node(ssh_host(destination), node):
            label = {SSH_LABEL: destination}
            await self._cluster.nodes.edit(node.id, lambda spec: spec.annotations.labels.update(label))
        else:
            command = f"orch node update --label-add {SSH_LABEL}={shlex.quote(destination)} {name}"
            warn(f"{destination} says that it is {name}; if that is right, record it for upgrades: {command}")

    def _claim(self, shell: RootShell, hostname: str) -> None:
        other = self._names.setdefault(hostname.casefold(), shell.name)
        if other != shell.name:
            why = f"{other} has the host name {hostname} too"
            raise CliError(f"cannot add {shell.name}", why, "rename one with hostnamectl")

    async def _join(self, shell: RootShell) -> tuple[Node, bool]:
        """Returns the node that the host says it is, and whether that node has just joined under its name."""
        cluster = self._cluster
        what = f"cannot add {shell.name}"
        report(shell, "checking")
        facts = await read_facts(shell, self._tokens.manager_addresses)
        cluster_id = (await cluster.cluster.get()).id
        nodes = await cluster.nodes.list()
        refuse(what, decisions.joining_refusals(facts, VERSION, cluster_id, nodes))
        if facts.daemon.cluster_id:
            report(shell, "already in this cluster")
            return await cluster.nodes.get(facts.daemon.node_id), False
        self._claim(shell, facts.hostname)
        if facts.daemon.version != VERSION:
            await install(shell)
        report(shell, f"joining through {facts.manager}")
        join = f"{ORCH} cluster join --token - --availability {self._availability} {shlex.quote(facts.manager)}"
        script = piped(self._tokens.manager if self._role == "manager" else self._tokens.worker, join)
        try:
            await shell.run(script, "join the cluster")
        except CliError as error:
            if not (await read_facts(shell)).daemon.node_id:
                raise
            report(shell, f"waiting: {error.why}")  # it has joined, and its daemon carries on
        node = await cluster.nodes.get((await read_facts(shell)).daemon.node_id)
        if any(each.id == node.id for each in nodes):
            why = f"it claims to have become {node.description.hostname}, which was a node before"
            raise CliError(what, why, f"do not trust this host, and run: orch cluster token --rotate {self._role}")
        return node, node.description.hostname.casefold() == facts.hostname.casefold()


# ---- upgrade -----------------------------------------------------------------------------------------


def _configure_upgrade(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--ssh",
        action="append",
        default=[],
        metavar="NODE=[USER@]HOST[:PORT]",
        help=f"where to log in for a node (default: its label {SSH_LABEL}, which `orch node add` sets)",
    )
    parser.add_argument("--dry-run", action="store_true", help="only check the nodes, and print what would change")
    parser.add_argument("--skip-down", action="store_true", help="leave out nodes that are down or unhealthy")
    parser.add_argument(
        "-f", "--force", action="store_true", help="restart a manager even if that interrupts the quorum"
    )


async def _run_upgrade(arguments: argparse.Namespace) -> int:
    own_id = await _own_node_id()
    async with connect(arguments) as cluster, AsyncExitStack() as logins:
        upgrade = _Upgrade(cluster, logins, own_id, skip_down=arguments.skip_down, force=arguments.force)
        plan = await upgrade.pending()
        if any(map(is_manager, plan)):
            await check_schema_migration(cluster)
        destinations = {own_id: ""}  # this host needs no ssh
        for name, destination in parse_pairs(arguments.ssh, "destination").items():
            ssh_command(destination)  # refuses an invalid one before any login
            named = await cluster.nodes.get(name)
            destinations[named.id] = destination
        destinations = decisions.ssh_destinations(plan, destinations)
        await upgrade.check_all(plan, destinations)
        if not arguments.dry_run:
            await upgrade.run()
        others = [node for node in await cluster.nodes.list() if node.description.engine.version != VERSION]
    if not others:
        print(f"All nodes run orch {VERSION}.")
    elif not arguments.dry_run:
        warn(f"these nodes do not run {VERSION}: {', '.join(node.description.hostname for node in others)}")
    return EXIT_OK


class _Upgrade:
    """Checks all nodes first, and then upgrades them one at a time."""

    def __init__(
        self, cluster: orch.Client, logins: AsyncExitStack, own_id: str, *, skip_down: bool, force: bool
    ) -> None:
        self._cluster = cluster
        self._logins = logins
        self._own_id = own_id
        self._skip_down = skip_down
        self._force = force
        #: The shells of the nodes that were checked and are not upgraded yet, by node ID.
        self._shells: dict[str, RootShell] = {}
        #: The IDs of the nodes that --skip-down leaves out, although the cluster does not count them as down yet.
        self._skipped: set[str] = set()

    async def pending(self) -> list[Node]:
        """Returns the nodes that need the upgrade, in order. Raises `CliError` if it is not safe to continue."""
        nodes, info = await settled_view(self._cluster)
        nodes = [node for node in nodes if node.id not in self._skipped]
        refusals = decisions.upgrade_refusals(nodes, info, VERSION, skip_down=self._skip_down, force=self._force)
        refuse("cannot upgrade the cluster", refusals)
        return decisions.upgrade_order(nodes, info, VERSION, self._own_id)

    async def check_all(self, plan: list[Node], destinations: dict[str, str]) -> None:
        """Logs in to the nodes. Raises `CliError` if one can neither be upgraded nor left out."""
        failed = [node for node in plan if not await _succeeds(self._check(node, destinations[node.id]))]
        if failed and self._skip_down:
            # Until its node counts as down, an old manager without power looks like one that the schema migration
            # stopped.
            info = await self._cluster.cluster.info()
            self._skipped = {node.id for node in failed if decisions.trouble(node, info)}
        if any(node.id not in self._skipped for node in failed):
            raise CliError("no node was upgraded")

    async def _check(self, node: Node, destination: str) -> None:
        """Logs in to a node. Raises `CliError` if it cannot be upgraded."""
        shell = await self._logins.enter_async_context(root_shell(destination))
        self._shells[node.id] = shell
        facts = await read_facts(shell)
        name = node.description.hostname
        if facts.daemon.node_id != node.id:
            why = f"its daemon does not answer on {shell.name}"
            raise CliError(f"cannot upgrade {name}", why, "correct its destination with --ssh, or reinstall it")
        refuse(f"cannot upgrade {name}", decisions.installation_refusals(facts, VERSION))
        report(shell, f"{name} ({node_role(node)}) is to go from {node.description.engine.version} to {VERSION}")

    async def run(self) -> None:
        """Upgrades the nodes that were checked."""
        cluster = self._cluster
        while node := await self._next_node():
            shell = self._shells.pop(node.id)
            if is_manager(node):
                await install(shell, await cluster.cluster.unlock_key())
            else:
                await install(shell)
            await wait_until_ready(cluster, shell, node.id, version=VERSION, steady_s=_STEADY_S)
            report(shell, f"{node.description.hostname} is ready")
            refuse("stopped the upgrade", decisions.restart_refusals(node, await cluster.nodes.get(node.id)))

    async def _next_node(self) -> Node | None:
        # The cluster is checked again before each node: another may have failed, or become the leader.
        for node in await self.pending():
            if node.id in self._shells:
                return node
        return None


async def _own_node_id() -> str:
    """Returns the ID of this machine's node, or an empty string on a machine such as a laptop."""
    try:
        async with orch.connect_daemon(SYSTEM_HOST) as daemon:
            return (await daemon.info()).node_id
    except orch.OrchError:
        return ""


ADD: Final = CommandHandler(_configure_add, _run_add)
UPGRADE: Final = CommandHandler(_configure_upgrade, _run_upgrade)
