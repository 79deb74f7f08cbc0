"""Decides whether a host may be added, and in which order nodes are upgraded. Nothing here does I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from orch_cli.errors import CliError
from orch_cli.hosts.facts import HostFacts
from orch_cli.output.units import format_size
from orch_model.compatibility import PREVIOUS_RELEASE, is_newer, stopped_managers, with_versions
from orch_model.nodes import node_problems, node_status
from orch_proto.control_pb2 import ClusterInfoResponse
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_support.text import natural_key

#: Where a node's ssh server is. Only administrators can set a node's labels.
SSH_LABEL: Final = "orch.ssh"
_OLDEST_RELEASES: Final = {"debian": "12", "ubuntu": "22.04"}
_INSTALLATION_BYTES: Final = 10**9
_CLOCK_OFFSET_S: Final = 60


class Refusal(NamedTuple):
    """Why something must not be done, and what the user can do about it."""

    why: str
    advice: str


def is_manager(node: Node) -> bool:
    """Returns whether a node is a manager now, whichever role it is to have."""
    return node.role == NODE_ROLE_MANAGER


def trouble(node: Node, info: ClusterInfoResponse) -> str:
    """Returns why the cluster cannot rely on a node, or an empty string."""
    status = node_status(node)
    if status != "ready":
        return ": ".join(filter(None, (f"it is {status}", node_problems(node) or node.status.message)))
    member = next((each for each in info.members if each.node_id == node.id), None)
    can_vote = member is not None and member.reachable and not member.learner
    if is_manager(node) and not can_vote:
        return "its manager is unreachable, locked or still catching up"
    return ""


def restarting_managers(nodes: Sequence[Node], info: ClusterInfoResponse) -> list[Node]:
    """Returns the ready nodes whose manager is missing, but may return without an upgrade."""
    stopped = stopped_managers(nodes, info)
    return [node for node in nodes if node_status(node) == "ready" and trouble(node, info) and node not in stopped]


def installation_refusals(facts: HostFacts, version: str) -> Iterator[Refusal]:
    """Yields the reasons not to run the installer of a version on a host."""
    if is_newer(facts.installed, version):
        yield Refusal(f"it has orch {facts.installed}, which is newer than {version}", "use that version of orch")
    if not _is_supported(facts) and not facts.installed:
        name = f"{facts.distribution} {facts.release}".strip() or "an unknown system"
        yield Refusal(f"it runs {name}", "use Debian 12, Ubuntu 22.04 or later, or install orch there manually")
    if not facts.has_systemd:
        yield Refusal("it does not run systemd", "run deploy/install.sh --no-start there, and start orchd yourself")
    if facts.free_bytes is not None and facts.free_bytes < _INSTALLATION_BYTES:
        advice = f"make room for {format_size(_INSTALLATION_BYTES)}"
        yield Refusal(f"/opt has only {format_size(facts.free_bytes)} free", advice)


def _is_supported(facts: HostFacts) -> bool:
    oldest = _OLDEST_RELEASES.get(facts.distribution)
    if oldest is None:
        return "debian" in facts.like
    return not facts.release or not is_newer(oldest, facts.release)


def _membership_refusals(facts: HostFacts, cluster_id: str, nodes: Sequence[Node]) -> Iterator[Refusal]:
    """Yields why a host that is in a cluster already is not a node of this one."""
    names = {node.id: node.description.hostname for node in nodes}
    name = names.get(facts.daemon.node_id)
    if facts.daemon.cluster_id != cluster_id:
        yield Refusal(f"it is in another cluster ({facts.daemon.cluster_id})", "run `orch cluster leave` there")
    elif name is None:
        yield Refusal("it was removed from this cluster", "run `orch cluster leave --force` there")
    elif name.casefold() != facts.hostname.casefold():
        # Leaving the cluster on a clone would act on the original.
        advice = (
            "if it is a clone, run `/opt/orch/uninstall.sh --force` there and delete /var/lib/orch; "
            f"if you renamed it, run: orch node update --hostname {facts.hostname} {name}"
        )
        yield Refusal(f"it is called {facts.hostname}, but has the identity of node {name}", advice)


def joining_refusals(facts: HostFacts, version: str, cluster_id: str, nodes: Sequence[Node]) -> Iterator[Refusal]:
    """Yields the reasons not to add a host. There are none for a node of this cluster."""
    daemon = facts.daemon
    if daemon.cluster_id:
        yield from _membership_refusals(facts, cluster_id, nodes)
        return
    if facts.has_membership:
        why = daemon.error or "/var/lib/orch belongs to a node of a cluster, but orchd is not running"
        yield Refusal(why, "install and start orchd there; `orch cluster leave --force` then frees the host")
        return
    if daemon.version != version:
        yield from installation_refusals(facts, version)
    if facts.kernel_lacks:
        yield Refusal(f"its kernel lacks {', '.join(facts.kernel_lacks)}", "boot the distribution's standard kernel")
    if facts.clock_offset_s > _CLOCK_OFFSET_S:
        why = f"its clock differs from this machine's by {facts.clock_offset_s:.0f} s"
        yield Refusal(why, "synchronise both clocks: timedatectl set-ntp true")
    for node in nodes:
        if node.description.hostname.casefold() == facts.hostname.casefold() and not node.awaits_rejoin:
            advice = (
                f"rename it with hostnamectl; if it was that node, run: orch node rm --rejoin {node.id}; "
                f"if it replaces that node without its data, run: orch node rm --force {node.id}"
            )
            yield Refusal(f"its host name {facts.hostname} belongs to node {node.id}", advice)
    if not facts.manager:
        addresses = ", ".join(node.manager.address for node in nodes if node.manager.address)
        yield Refusal(f"it cannot connect to a manager ({addresses})", "allow TCP to that port and to the next one")


def may_record_destination(node: Node, *, adds_managers: bool) -> bool:
    """Returns whether `orch node add` may set this node's ssh destination at all.

    An upgrade sends the unlock key to managers, so a worker must not be able to pose as one.
    """
    return SSH_LABEL not in node.spec.annotations.labels and (adds_managers or not is_manager(node))


def names_node(host: str, node: Node) -> bool:
    """Returns whether the host that an administrator typed is this node's name or address.

    A host that has not just joined needs this proof, because it could claim to be any node.
    """
    return host.casefold() in (node.description.hostname.casefold(), node.status.address)


def ssh_destinations(nodes: Sequence[Node], given: Mapping[str, str]) -> dict[str, str]:
    """Returns where to log in, by node ID. A node's name and addresses are never used, because it chooses them.

    Raises:
        CliError: a node has neither a given destination nor the label.
    """
    labels = {node.id: node.spec.annotations.labels.get(SSH_LABEL) for node in nodes}
    found = {node_id: label for node_id, label in labels.items() if label}
    found.update(given)
    if unknown := [node.description.hostname for node in nodes if node.id not in found]:
        advice = f"add --ssh NODE=USER@HOST, or record it: orch node update --label-add {SSH_LABEL}=USER@HOST NODE"
        raise CliError("cannot upgrade the cluster", f"no ssh destination is known for {', '.join(unknown)}", advice)
    return found


def upgrade_order(nodes: Sequence[Node], info: ClusterInfoResponse, version: str, own_id: str = "") -> list[Node]:
    """Returns the healthy nodes that need a version: the other managers, the leader, and then the workers.

    This machine's node goes first in its role, because its daemon may be older than the files that it starts from.
    Managers that cannot read the new schema go before all others, because that restores fault tolerance.
    """
    stopped = stopped_managers(nodes, info)

    def rank(node: Node) -> tuple[object, ...]:
        is_leader = node.id == info.leader_node_id
        name = natural_key(node.description.hostname)
        return node not in stopped, not is_manager(node), node.id != own_id, is_leader, name

    def is_outdated(node: Node) -> bool:
        return node.description.engine.version != version and not is_newer(node.description.engine.version, version)

    available = (node for node in nodes if node in stopped or not trouble(node, info))
    return sorted(filter(is_outdated, available), key=rank)


def upgrade_refusals(
    nodes: Sequence[Node], info: ClusterInfoResponse, version: str, *, skip_down: bool, force: bool
) -> Iterator[Refusal]:
    """Yields the reasons not to upgrade the next node now."""
    connected = (node for node in nodes if node.description.engine.version)
    if too_old := [node for node in connected if is_newer(PREVIOUS_RELEASE, node.description.engine.version)]:
        why = f"these nodes are older than {PREVIOUS_RELEASE}: {with_versions(too_old)}"
        advice = (
            f"upgrade them with orch {PREVIOUS_RELEASE} first, or remove them; "
            f"if orch 0.1.0 created the cluster, then take a backup and restore it with orch {version}"
        )
        yield Refusal(why, advice)
    stopped = stopped_managers(nodes, info)
    for node in nodes:
        name = node.description.hostname
        running = node.description.engine.version
        if is_manager(node) and is_newer(running, version):
            yield Refusal(f"manager {name} runs {running}, which is newer than {version}", "use that version of orch")
        reason = trouble(node, info)
        if reason and node not in stopped and not skip_down:
            yield Refusal(f"{name} is not ready: {reason}", "repair or remove it, or leave it out with --skip-down")
    order = upgrade_order(nodes, info, version)
    restarts_manager = bool(order) and is_manager(order[0]) and order[0] not in stopped
    # The only manager cannot be upgraded in any other way.
    has_several_managers = sum(map(is_manager, nodes)) > 1
    interrupts_quorum = restarts_manager and has_several_managers and not info.tolerates
    if interrupts_quorum and not force:
        why = "the cluster would have no quorum while a manager restarts"
        yield Refusal(why, "repair or add a manager, or accept the interruption with --force")


def restart_refusals(before: Node, after: Node) -> Iterator[Refusal]:
    """Yields a reason to stop if a node counted as down during its upgrade, because the next may be as slow."""
    if after.status.since_unix_ms != before.status.since_unix_ms:
        why = f"{after.description.hostname} was down during its restart, so its tasks may have been replaced"
        yield Refusal(why, "allow more time with `orch cluster update --dispatcher-heartbeat 30s`, then repeat")
