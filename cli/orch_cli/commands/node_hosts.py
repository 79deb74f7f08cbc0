"""``orch node add|upgrade``: installs or upgrades orch on hosts through ssh."""

import argparse
from contextlib import AsyncExitStack
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_ERROR, EXIT_OK, CliError, warn
from orch_cli.handler import CommandHandler
from orch_cli.hosts import decisions
from orch_cli.hosts.addition import Addition
from orch_cli.hosts.decisions import SSH_LABEL, is_manager
from orch_cli.hosts.facts import SYSTEM_HOST, HostFacts, read_facts
from orch_cli.hosts.firewall import offer_on_manager
from orch_cli.hosts.manager_state import check_manager_state
from orch_cli.hosts.packages import Packages, add_release_option, find_packages
from orch_cli.hosts.shell import RootShell, root_shell, ssh_command
from orch_cli.hosts.steps import check_settings, refuse, report, settled_view, succeeds, wait_until_ready
from orch_cli.options.nodes import add_availability
from orch_cli.options.values import parse_pairs
from orch_cli.output.escaping import escape_line
from orch_cli.questions import add_yes_option
from orch_model.nodes import node_role
from orch_model.old_keys import NEW_NAMES
from orch_proto.objects_pb2 import Node
from orch_proto.version import VERSION

#: How long an upgraded node must stay healthy before the upgrade continues. This includes the time that the leader
#: needs to notice that a manager has not come back.
_STEADY_S: Final = 5.0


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
    add_release_option(parser)
    add_yes_option(parser, "opening ports in the firewalls of the hosts and of the manager")


async def _run_add(arguments: argparse.Namespace) -> int:
    destinations = list(dict.fromkeys(arguments.destinations))
    for destination in destinations:
        ssh_command(destination)  # Validate every ssh destination before logging in to any host.
    async with connect(arguments) as cluster, AsyncExitStack() as logins:
        packages = logins.enter_context(find_packages(arguments.release))
        tokens = await cluster.cluster.join_tokens()
        addition = Addition(cluster, packages, tokens, arguments.role, arguments.availability)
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
            await succeeds(log_in(destination))
        ready = await addition.add_all(shells, yes=arguments.yes)
        if arguments.role == "manager":
            warn(*(await cluster.cluster.info()).warnings)
    failed = [each for each in destinations if each not in ready]
    if failed and len(destinations) > 1:
        raise CliError(f"{len(failed)} of {len(destinations)} hosts failed", ", ".join(failed))
    return EXIT_ERROR if failed else EXIT_OK


# ---- upgrade -----------------------------------------------------------------------------------------


def _configure_upgrade(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--ssh",
        action="append",
        default=[],
        metavar="NODE=[USER@]HOST[:PORT]",
        help=f"where to log in for a node (default: its label {SSH_LABEL}, which `orch node add` sets)",
    )
    add_release_option(parser)
    parser.add_argument("--dry-run", action="store_true", help="only check the nodes, and print what would change")
    parser.add_argument("--skip-down", action="store_true", help="leave out nodes that are down or unhealthy")
    parser.add_argument(
        "-f", "--force", action="store_true", help="restart a manager even if that interrupts the quorum"
    )


async def _run_upgrade(arguments: argparse.Namespace) -> int:
    own_id = await _own_node_id()
    async with connect(arguments) as cluster, AsyncExitStack() as logins:
        packages = logins.enter_context(find_packages(arguments.release))
        upgrade = _Upgrade(cluster, packages, logins, own_id, skip_down=arguments.skip_down, force=arguments.force)
        plan = await upgrade.pending()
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
        self,
        cluster: orch.Client,
        packages: Packages,
        logins: AsyncExitStack,
        own_id: str,
        *,
        skip_down: bool,
        force: bool,
    ) -> None:
        self._cluster = cluster
        self._packages = packages
        self._logins = logins
        self._own_id = own_id
        self._skip_down = skip_down
        self._force = force
        #: A root shell and the facts of each node that has been checked but not yet upgraded, by node ID.
        self._hosts: dict[str, tuple[RootShell, HostFacts]] = {}
        #: The IDs of the nodes that --skip-down leaves out, although the cluster does not count them as down yet.
        self._skipped: set[str] = set()
        #: The old keys and labels that the managers' states have, by stack.
        self._old_keys: dict[str, list[str]] = {}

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
        failed = [node for node in plan if not await succeeds(self._check(node, destinations[node.id]))]
        if failed and self._skip_down:
            # Skip the unhealthy nodes that failed the check. Until its node is marked down, an old manager that has
            # lost power looks the same as a manager that the schema migration has stopped.
            info = await self._cluster.cluster.info()
            self._skipped = {node.id for node in failed if decisions.unhealthy_reason(node, info)}
        if any(node.id not in self._skipped for node in failed):
            raise CliError("no node was upgraded")
        if self._old_keys:
            print("These stacks and services keep working, but rename their old keys before you deploy them again:")
        for name, keys in self._old_keys.items():
            print(escape_line(f"  {name}: " + ", ".join(map(_with_new_name, keys))))

    async def _check(self, node: Node, destination: str) -> None:
        """Opens a root shell on a node, and checks that the host is that node and can be upgraded.

        The shell is kept for the upgrade. Raises `CliError` if the login or a check fails.
        """
        shell = await self._logins.enter_async_context(root_shell(destination))
        facts = await read_facts(shell)
        name = node.description.hostname
        if facts.daemon.node_id != node.id:
            why = f"its daemon does not answer on {shell.name}"
            raise CliError(f"cannot upgrade {name}", why, "correct its destination with --ssh, or reinstall it")
        refuse(f"cannot upgrade {name}", decisions.installation_refusals(facts, VERSION))
        await check_settings(shell)
        if is_manager(node):
            info = await self._cluster.cluster.info()
            # Only the manager that answers tells how far it is. Any other can get missing entries from the leader.
            index = info.raft_index if info.node_id == node.id else 0
            self._old_keys |= await check_manager_state(shell, await self._cluster.cluster.unlock_key(), index)
        await self._packages.prepare(facts)
        self._hosts[node.id] = shell, facts
        warn(*(f"{name}: {finding}" for finding in facts.findings))
        report(shell, f"{name} ({node_role(node)}) is to go from {node.description.engine.version} to {VERSION}")

    async def run(self) -> None:
        """Upgrades the nodes that passed `check_all` one at a time, and waits until each is healthy again."""
        cluster = self._cluster
        while node := await self._next_node():
            shell, facts = self._hosts.pop(node.id)
            unlock_key = await cluster.cluster.unlock_key() if is_manager(node) else ""
            await self._packages.install(shell, facts, unlock_key)
            await wait_until_ready(cluster, shell, node.id, version=VERSION, steady_s=_STEADY_S)
            report(shell, f"{node.description.hostname} is ready")
            refuse("stopped the upgrade", decisions.restart_refusals(node, await cluster.nodes.get(node.id)))

    async def _next_node(self) -> Node | None:
        # Check the cluster again before each upgrade, because another node may have failed or become the leader.
        for node in await self.pending():
            if node.id in self._hosts:
                return node
        return None


def _with_new_name(old: str) -> str:
    key = old.removeprefix("orch.")  # A label is named after its key.
    return f"{old} is now {old.replace(key, NEW_NAMES[key])}"


async def _own_node_id() -> str:
    """Returns the node ID of this machine, or an empty string if it is not a node, as on a laptop."""
    try:
        async with orch.connect_daemon(SYSTEM_HOST) as daemon:
            return (await daemon.info()).node_id
    except orch.OrchError:
        return ""


ADD: Final = CommandHandler(_configure_add, _run_add)
UPGRADE: Final = CommandHandler(_configure_upgrade, _run_upgrade)
