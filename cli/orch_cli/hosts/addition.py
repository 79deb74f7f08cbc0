"""Adds hosts to a cluster through ssh, for ``orch node add`` and ``orch cluster init``."""

import asyncio
import shlex
from typing import Final

import orch
from orch_cli.errors import CliError, warn
from orch_cli.hosts import decisions
from orch_cli.hosts.decisions import SSH_LABEL
from orch_cli.hosts.facts import ORCH, read_facts
from orch_cli.hosts.firewall import closed_openings, offer_through_ssh, remote_firewall
from orch_cli.hosts.packages import Packages
from orch_cli.hosts.shell import RootShell, piped, ssh_host
from orch_cli.hosts.steps import refuse, report, succeeds, wait_until_ready
from orch_cli.output.network_problems import warn_of_problems
from orch_model.nodes import node_role
from orch_model.status.blocked_traffic import problems_of_joining, stored_problems
from orch_proto.ca_pb2 import JoinTokensResponse
from orch_proto.daemon_pb2 import HostFirewallResponse
from orch_proto.objects_pb2 import Node
from orch_proto.version import VERSION
from orch_support.cancellation import TaskGroup

_PARALLEL_HOSTS: Final = 16


class Addition:
    """Installs orch on hosts, and joins them all as workers or as managers."""

    def __init__(
        self, cluster: orch.Client, packages: Packages, tokens: JoinTokensResponse, role: str, availability: str
    ) -> None:
        self._cluster = cluster
        self._packages = packages
        self._tokens = tokens
        self._role = role
        self._availability = availability
        self._permits = asyncio.Semaphore(_PARALLEL_HOSTS)
        #: Maps each case-folded host name to the ssh destination that reported it, to detect two hosts with one name.
        self._names: dict[str, str] = {}
        #: The IDs of the nodes that are ready.
        self._node_ids: list[str] = []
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
        asked = [shell for shell in postponed if await succeeds(self._offer_to_open(shell, yes=yes))]
        ready += await self._add_together(asked)
        # `orch cluster join` has waited on each host until the result of its network check was stored.
        if self._node_ids:
            problems = stored_problems(await self._cluster.nodes.list())
            warn_of_problems(problems_of_joining(self._node_ids, problems))
        return ready

    async def _add_together(self, shells: list[RootShell]) -> list[str]:
        async with TaskGroup() as group:
            results = {shell.name: group.create_task(succeeds(self.add(shell))) for shell in shells}
        return [name for name, result in results.items() if result.result()]

    async def _offer_to_open(self, shell: RootShell, *, yes: bool) -> None:
        if await offer_through_ssh(shell, self._firewalls[shell.name], yes=yes):
            self._opened.add(shell.name)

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
        self._node_ids.append(node.id)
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
            await self._packages.install(shell, facts)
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
