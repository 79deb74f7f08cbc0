"""``orch node add|upgrade``: installs or upgrades orch on hosts through ssh (decision 93)."""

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
from orch_cli.hosts.firewall import agrees, apply_command, closed_openings, offer_on_manager, remote_firewall
from orch_cli.hosts.shell import RootShell, piped, root_shell, ssh_command, ssh_host
from orch_cli.hosts.steps import check_schema_migration, install, refuse, report, settled_view, wait_until_ready
from orch_cli.options.nodes import add_availability
from orch_cli.options.values import parse_pairs
from orch_cli.output.network_problems import warn_of_problems
from orch_cli.questions import add_yes_option
from orch_model.nodes import node_role
from orch_model.status.blocked_traffic import problems_of_joining, stored_problems
from orch_proto.ca_pb2 import JoinTokensResponse
from orch_proto.daemon_pb2 import HostFirewallResponse
from orch_proto.objects_pb2 import Node
from orch_proto.version import VERSION
from orch_support.cancellation import TaskGroup
from orch_support.errors import ExplainedError

_PARALLEL_HOSTS: Final = 16
#: How long an upgraded node must stay healthy before the upgrade continues. This includes the time that the leader
#: needs to notice that a manager has not come back.
_STEADY_S: Final = 5.0


async def _succeeds(step: Awaitable[None]) -> bool:
    """Awaits a step on one host, and returns whether it succeeded.

    An error is printed instead of raised, so that the work on the other hosts continues.
    """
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
    add_yes_option(parser, "opening ports in the firewalls of the hosts and of the manager")


async def _run_add(arguments: argparse.Namespace) -> int:
    destinations = list(dict.fromkeys(arguments.destinations))
    for destination in destinations:
        ssh_command(destination)  # Validate every ssh destination before logging in to any host.
    async with connect(arguments) as cluster, AsyncExitStack() as logins:
        addition = _Addition(cluster, await cluster.cluster.join_tokens(), arguments.role, arguments.availability)
        for node in filter(is_manager, await cluster.nodes.list()):
            running = node.description.engine.version
            if running not in ("", VERSION):
                why = f"this is orch {VERSION}, but manager {node.description.hostname} runs {running}"
                raise CliError("cannot add nodes", why, "use that version, or run `orch node upgrade` with the newer")
        await offer_on_manager(arguments.host, yes=arguments.yes)
        shells: list[RootShell] = []

        async def log_in(destination: str) -> None:
            shells.append(await logins.enter_async_context(root_shell(destination)))

        for destination in destinations:
            await _succeeds(log_in(destination))
        ready = await addition.add_all(shells, yes=arguments.yes)
        # `orch cluster join` has waited on each host until the result of its network check was stored.
        if addition.node_ids:
            warn_of_problems(problems_of_joining(addition.node_ids, stored_problems(await cluster.nodes.list())))
        if arguments.role == "manager":
            warn(*(await cluster.cluster.info()).warnings)
    failed = [each for each in destinations if each not in ready]
    if failed and len(destinations) > 1:
        raise CliError(f"{len(failed)} of {len(destinations)} hosts failed", ", ".join(failed))
    return EXIT_ERROR if failed else EXIT_OK


class _Addition:
    """One run of ``orch node add``: installs orch on hosts, and joins them all as workers or as managers."""

    def __init__(self, cluster: orch.Client, tokens: JoinTokensResponse, role: str, availability: str) -> None:
        self._cluster = cluster
        self._tokens = tokens
        self._role = role
        self._availability = availability
        self._permits = asyncio.Semaphore(_PARALLEL_HOSTS)
        #: Maps each case-folded host name to the ssh destination that reported it, to detect two hosts with one name.
        self._names: dict[str, str] = {}
        #: The IDs of the nodes that are ready.
        self.node_ids: list[str] = []
        #: The firewalls that were closed in the first round, by ssh destination.
        self._firewalls: dict[str, HostFirewallResponse] = {}
        #: The ssh destinations whose firewall this command has opened.
        self._opened: set[str] = set()

    async def add_all(self, shells: list[RootShell], *, yes: bool) -> list[str]:
        """Adds hosts in parallel, and returns the names of those that are ready.

        Hosts with a closed firewall join in a second round, so that no progress message interrupts the questions.
        """
        ready = [name for name in await self._add_together(shells) if name not in self._firewalls]
        postponed = [shell for shell in shells if shell.name in self._firewalls]
        asked = [shell for shell in postponed if await _succeeds(self._offer_to_open(shell, yes=yes))]
        return ready + await self._add_together(asked)

    async def _add_together(self, shells: list[RootShell]) -> list[str]:
        async with TaskGroup() as group:
            results = {shell.name: group.create_task(_succeeds(self.add(shell))) for shell in shells}
        return [name for name, result in results.items() if result.result()]

    async def _offer_to_open(self, shell: RootShell, *, yes: bool) -> None:
        firewall = self._firewalls[shell.name]
        if agrees(firewall, closed_openings(firewall), shell.name, apply_command(shell.name), yes=yes):
            await remote_firewall(shell, "--apply")
            self._opened.add(shell.name)
            report(shell, "opened the firewall")

    async def add(self, shell: RootShell) -> None:
        """Installs orch on a host, joins the host to the cluster, and waits until its node is ready.

        Steps that are already done are skipped, so it is safe to repeat.
        """
        try:
            async with self._permits:
                joined = await self._join(shell)
            if joined is None:
                return
            node, is_new = joined
            self._claim(shell, node.description.hostname)
            if decisions.may_record_destination(node, adds_managers=self._role == "manager"):
                await self._record_destination(shell.name, node, is_new=is_new)
            await wait_until_ready(self._cluster, shell, node.id)
        except orch.OrchError as error:
            raise CliError(f"{shell.name}: {error.what}", error.why, error.advice) from error
        self.node_ids.append(node.id)
        report(shell, f"{node.description.hostname} is ready as a {node_role(node)}")
        if self._role == "manager" and node_role(node) != "manager":
            warn(f"to make it a manager, run: orch node promote {node.description.hostname}")

    async def _record_destination(self, destination: str, node: Node, *, is_new: bool) -> None:
        """Stores the host's ssh destination in a label of its node, for ``orch node upgrade`` to use.

        If the host could be impersonating an existing node, the label is not set. A warning then shows the command that
        sets it.
        """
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

    async def _join(self, shell: RootShell) -> tuple[Node, bool] | None:
        """Installs orch on a host and joins the host to the cluster, unless it is already a member.

        Returns:
            The node that the host claims to be, and whether that node has just joined under the host's own name.
            None if the user must first be asked about the host's firewall.
        """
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
        warn(*(f"{shell.name}: {finding}" for finding in facts.findings))
        if facts.daemon.version != VERSION:
            await install(shell)
        if shell.name not in self._firewalls:
            firewall = await remote_firewall(shell)
            if closed_openings(firewall):
                self._firewalls[shell.name] = firewall
                return None
        report(shell, f"joining through {facts.manager}")
        join = f"{ORCH} cluster join --token - --availability {self._availability} {shlex.quote(facts.manager)}"
        script = piped(self._tokens.manager if self._role == "manager" else self._tokens.worker, join)
        try:
            await shell.run(script, "join the cluster")
        except CliError as error:
            if not (await read_facts(shell)).daemon.node_id:
                if shell.name in self._opened:  # a refusal changes nothing
                    await remote_firewall(shell, "--remove")
                raise
            # The command failed, but the host has joined, and its daemon continues in the background.
            report(shell, f"waiting: {error.why}")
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
        destinations = {own_id: ""}  # An empty destination means this host, which needs no ssh.
        for name, destination in parse_pairs(arguments.ssh, "destination").items():
            ssh_command(destination)  # Validate every ssh destination before logging in to any host.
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
    """One run of ``orch node upgrade``: checks all nodes first, and then upgrades them one at a time."""

    def __init__(
        self, cluster: orch.Client, logins: AsyncExitStack, own_id: str, *, skip_down: bool, force: bool
    ) -> None:
        self._cluster = cluster
        self._logins = logins
        self._own_id = own_id
        self._skip_down = skip_down
        self._force = force
        #: Root shells on the nodes that have been checked but not yet upgraded, by node ID.
        self._shells: dict[str, RootShell] = {}
        #: The IDs of the nodes that --skip-down leaves out, although the cluster does not count them as down yet.
        self._skipped: set[str] = set()

    async def pending(self) -> list[Node]:
        """Returns the nodes that do not run this version of orch yet, in the order in which to upgrade them.

        Raises:
            CliError: the state of the cluster makes it unsafe to continue the upgrade.
        """
        nodes, info = await settled_view(self._cluster)
        nodes = [node for node in nodes if node.id not in self._skipped]
        refusals = decisions.upgrade_refusals(nodes, info, VERSION, skip_down=self._skip_down, force=self._force)
        refuse("cannot upgrade the cluster", refusals)
        return decisions.upgrade_order(nodes, info, VERSION, self._own_id)

    async def check_all(self, plan: list[Node], destinations: dict[str, str]) -> None:
        """Logs in to each node in `plan`, and checks that it can be upgraded.

        `destinations` maps node IDs to ssh destinations.

        Raises:
            CliError: a node fails the check, and ``--skip-down`` does not leave it out.
        """
        failed = [node for node in plan if not await _succeeds(self._check(node, destinations[node.id]))]
        if failed and self._skip_down:
            # Skip the unhealthy nodes that failed the check. Until its node is marked down, an old manager that has
            # lost power looks the same as a manager that the schema migration has stopped.
            info = await self._cluster.cluster.info()
            self._skipped = {node.id for node in failed if decisions.unhealthy_reason(node, info)}
        if any(node.id not in self._skipped for node in failed):
            raise CliError("no node was upgraded")

    async def _check(self, node: Node, destination: str) -> None:
        """Opens a root shell on a node, and checks that the host is that node and can be upgraded.

        The shell is kept for the upgrade. Raises `CliError` if the login or a check fails.
        """
        shell = await self._logins.enter_async_context(root_shell(destination))
        self._shells[node.id] = shell
        facts = await read_facts(shell)
        name = node.description.hostname
        if facts.daemon.node_id != node.id:
            why = f"its daemon does not answer on {shell.name}"
            raise CliError(f"cannot upgrade {name}", why, "correct its destination with --ssh, or reinstall it")
        refuse(f"cannot upgrade {name}", decisions.installation_refusals(facts, VERSION))
        warn(*(f"{name}: {finding}" for finding in facts.findings))
        report(shell, f"{name} ({node_role(node)}) is to go from {node.description.engine.version} to {VERSION}")

    async def run(self) -> None:
        """Upgrades the nodes that passed `check_all` one at a time, and waits until each is healthy again."""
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
        # Check the cluster again before each upgrade, because another node may have failed or become the leader.
        for node in await self.pending():
            if node.id in self._shells:
                return node
        return None


async def _own_node_id() -> str:
    """Returns the node ID of this machine, or an empty string if it is not a node, as on a laptop."""
    try:
        async with orch.connect_daemon(SYSTEM_HOST) as daemon:
            return (await daemon.info()).node_id
    except orch.OrchError:
        return ""


ADD: Final = CommandHandler(_configure_add, _run_add)
UPGRADE: Final = CommandHandler(_configure_upgrade, _run_upgrade)
