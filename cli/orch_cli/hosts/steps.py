"""The steps that ``orch node add`` and ``orch node upgrade`` share, such as refusing a host and waiting for it."""

import asyncio
import time
from collections.abc import Awaitable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import orch
from orch_cli.errors import CliError, note, print_error
from orch_cli.hosts.decisions import Refusal, restarting_managers, unhealthy_reason
from orch_cli.hosts.facts import read_facts
from orch_cli.hosts.shell import RootShell
from orch_proto.control_pb2 import ClusterInfoResponse
from orch_proto.daemon_pb2 import MEMBERSHIP_STATE_ERROR, NodeInfoResponse
from orch_proto.objects_pb2 import Node
from orch_support.errors import ExplainedError

_READY_TIMEOUT_S: Final = 300
_SETTLE_TIMEOUT_S: Final = 60
_POLL_S: Final = 0.5
#: How often to ask the daemon of a node that is not ready for its state. Each time starts processes on the node.
_DAEMON_POLL_S: Final = 5.0
_CHECK_SETTINGS: Final = Path(__file__).with_name("check-settings.sh")


def report(shell: RootShell, text: str) -> None:
    """Prints a progress message, prefixed with the name of the host that it is about."""
    print(f"{shell.name}: {text}", flush=True)


async def succeeds(step: Awaitable[None]) -> bool:
    """Awaits a step on one host, and returns whether it succeeded.

    An error is printed instead of raised, so that the work on the other hosts continues.
    """
    try:
        await step
    except ExplainedError as error:
        print_error(error)
        return False
    return True


def refuse(what: str, refusals: Iterable[Refusal]) -> None:
    """Raises a single `CliError` that combines the reasons and advice of all refusals, if there are any."""
    if found := list(refusals):
        advice = dict.fromkeys(each.advice for each in found)
        raise CliError(what, "; ".join(each.why for each in found), "; ".join(advice))


async def wait_until_ready(
    cluster: orch.Client, shell: RootShell, node_id: str, *, version: str = "", steady_s: float = 0.0
) -> None:
    """Waits until an added or upgraded node is healthy and the cluster has a leader.

    Args:
        cluster: the client, which may be connected to the manager that has just restarted.
        shell: a shell on the node, used to ask its daemon what is wrong.
        node_id: the node to wait for.
        version: the version that the node must report, or empty for any.
        steady_s: for how many seconds these conditions must be met without interruption.

    Raises:
        CliError: the node is not ready within the timeout, or its daemon reports an error that waiting cannot fix.
    """
    last_unready_s = last_asked_s = time.monotonic()
    deadline_s = last_unready_s + _READY_TIMEOUT_S
    daemon = NodeInfoResponse()
    advice = "see `orch node info` and `journalctl -u orchd` there, then repeat the command"
    while True:
        reason = await _unreadiness(cluster, node_id, version)
        if reason:
            last_unready_s = time.monotonic()
        elif time.monotonic() >= last_unready_s + steady_s:
            return
        if last_unready_s > last_asked_s + _DAEMON_POLL_S:
            with suppress(CliError):  # The node can become ready without the ssh connection.
                daemon = (await read_facts(shell)).daemon
            last_asked_s = time.monotonic()
        if daemon.state == MEMBERSHIP_STATE_ERROR:
            raise CliError(f"{shell.name} cannot become ready", daemon.error, advice)
        if last_unready_s > deadline_s:
            why = "; ".join(filter(None, (reason, daemon.error)))
            raise CliError(f"{shell.name} is not ready after {_READY_TIMEOUT_S // 60} minutes", why, advice)
        await asyncio.sleep(_POLL_S)


async def settled_view(cluster: orch.Client) -> tuple[list[Node], ClusterInfoResponse]:
    """Returns (nodes, cluster info), after waiting a limited time for restarting managers to come back.

    A manager may still be restarting if an earlier run of ``orch node upgrade`` was interrupted.
    """
    deadline_s = time.monotonic() + _SETTLE_TIMEOUT_S
    noted = ""
    while True:
        nodes = await cluster.nodes.list()
        info = await cluster.cluster.info()
        missing = ", ".join(node.description.hostname for node in restarting_managers(nodes, info))
        if not missing or time.monotonic() > deadline_s:
            return nodes, info
        if missing != noted:
            note(f"waiting up to {_SETTLE_TIMEOUT_S} s for the manager on {missing}, which may be restarting")
            noted = missing
        await asyncio.sleep(_POLL_S)


async def check_settings(shell: RootShell) -> None:
    """Raises `CliError` if a host relies on a flag or a path that this version no longer has."""
    await shell.run(_CHECK_SETTINGS.read_text(), "upgrade orch")


async def _unreadiness(cluster: orch.Client, node_id: str, version: str) -> str:
    try:
        node = await cluster.nodes.get(node_id)
        info = await cluster.cluster.info()
    except (orch.Unavailable, orch.OutcomeUnknown) as error:
        return error.why or error.what
    if not info.leader_node_id:
        return f"the cluster has no leader: {info.no_leader_reason}"
    if version and node.description.engine.version != version:
        return f"it has not connected with version {version}"
    return unhealthy_reason(node, info)
