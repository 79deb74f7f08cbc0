"""The rules of ``orch node add|upgrade``: whether a host may be added, and the order of an upgrade.

These are pure functions. `orch_cli.commands.node_hosts` does the I/O.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from orch_cli.errors import CliError
from orch_cli.hosts.facts import HostFacts
from orch_cli.output.units import format_size
from orch_model.compatibility import PREVIOUS_RELEASE, is_newer, stopped_managers, with_versions
from orch_model.network.private_addresses import OUTSIDE_PRIVATE_NETWORK_ADVICE, is_private_address
from orch_model.nodes import node_problems, node_status
from orch_proto.control_pb2 import ClusterInfoResponse
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_support.text import natural_key

#: The node label that records the node's ssh destination. It can be trusted, because only administrators can set a
#: node's labels.
SSH_LABEL: Final = "orch.ssh"
_INSTALLATION_BYTES: Final = 10**9
_ARCHITECTURES: Final = ("amd64", "arm64")
_CLOCK_OFFSET_S: Final = 60


class Refusal(NamedTuple):
    """A reason not to add or upgrade a node, with advice on what the user can do about it."""

    why: str
    advice: str


def is_manager(node: Node) -> bool:
    """Returns whether a node currently is a manager, regardless of a pending promotion or demotion."""
    return node.role == NODE_ROLE_MANAGER


def unhealthy_reason(node: Node, info: ClusterInfoResponse) -> str:
    """Returns why a node is unhealthy, or an empty string if it is healthy.

    A node is unhealthy if it is not ready, or if it is a manager that is unreachable, locked or still catching up.
    """
    status = node_status(node)
    if status != "ready":
        return ": ".join(filter(None, (f"it is {status}", node_problems(node) or node.status.message)))
    member = next((each for each in info.members if each.node_id == node.id), None)
    can_vote = member is not None and member.reachable and not member.learner
    if is_manager(node) and not can_vote:
        return "its manager is unreachable, locked or still catching up"
    return ""


def restarting_managers(nodes: Sequence[Node], info: ClusterInfoResponse) -> list[Node]:
    """Returns the ready nodes whose manager process is unavailable, and may only be restarting.

    This excludes the managers that have stopped because of a newer schema, which cannot return until they are upgraded.
    """
    stopped = stopped_managers(nodes, info)
    return [
        node for node in nodes if node_status(node) == "ready" and unhealthy_reason(node, info) and node not in stopped
    ]


def installation_refusals(facts: HostFacts, version: str) -> Iterator[Refusal]:
    """Yields the reasons why a version of orch cannot be installed on a host, such as an unsupported OS."""
    if is_newer(facts.installed, version):
        yield Refusal(f"it has orch {facts.installed}, which is newer than {version}", "use that version of orch")
    has_apt = facts.distribution in ("debian", "ubuntu") or "debian" in facts.like
    if not has_apt:
        name = f"{facts.distribution} {facts.release}".strip() or "an unknown system"
        yield Refusal(f"it runs {name}", "use Debian or Ubuntu")
    elif facts.architecture not in _ARCHITECTURES:
        yield Refusal(f"there is no package for its architecture, {facts.architecture}", "use amd64 or arm64")
    if not facts.has_systemd:
        yield Refusal("it does not run systemd", "install orch's package there, and start orchd yourself")
    if facts.free_bytes is not None and facts.free_bytes < _INSTALLATION_BYTES:
        advice = f"make room for {format_size(_INSTALLATION_BYTES)}"
        yield Refusal(f"/opt has only {format_size(facts.free_bytes)} free", advice)


def _membership_refusals(facts: HostFacts, cluster_id: str, nodes: Sequence[Node]) -> Iterator[Refusal]:
    """Yields why a host that already belongs to a cluster cannot be accepted as a node of this cluster.

    The host may be in another cluster, may have been removed from this one, or may have the identity of a node with
    another name.
    """
    names = {node.id: node.description.hostname for node in nodes}
    name = names.get(facts.daemon.node_id)
    if facts.daemon.cluster_id != cluster_id:
        yield Refusal(f"it is in another cluster ({facts.daemon.cluster_id})", "run `orch cluster leave` there")
    elif name is None:
        yield Refusal("it was removed from this cluster", "run `orch cluster leave --force` there")
    elif name.casefold() != facts.hostname.casefold():
        # If the host is a clone, `orch cluster leave` there would act on the original node.
        advice = (
            "if it is a clone, run `sudo ORCH_FORCE=yes apt remove orch` there and delete /var/lib/orch; "
            f"if you renamed it, run: orch node update --hostname {shlex.quote(facts.hostname)} {name}"
        )
        yield Refusal(f"it is called {facts.hostname}, but has the identity of node {name}", advice)


def _host_refusals(facts: HostFacts, version: str) -> Iterator[Refusal]:
    """Yields the reasons why a host whose daemon reports no cluster cannot become a node of any cluster."""
    if facts.has_membership:
        why = facts.daemon.error or "/var/lib/orch belongs to a node of a cluster, but orchd is not running"
        advice = (
            "install and start orchd there, and run `orch cluster leave --force`; or, if orch is uninstalled and you "
            "want to delete its volumes too, run `sudo rm -rf --one-file-system /var/lib/orch`"
        )
        yield Refusal(why, advice)
        return
    if facts.daemon.version != version:
        yield from installation_refusals(facts, version)
    yield from (Refusal(each.why, each.advice) for each in facts.findings if not each.is_note)
    if facts.kernel_lacks:
        yield Refusal(f"its kernel lacks {', '.join(facts.kernel_lacks)}", "boot the distribution's standard kernel")
    if facts.clock_offset_s > _CLOCK_OFFSET_S:
        why = f"its clock differs from this machine's by {facts.clock_offset_s:.0f} s"
        yield Refusal(why, "synchronise both clocks: timedatectl set-ntp true")


def founding_refusals(facts: HostFacts, version: str, hosts: Sequence[HostFacts]) -> Iterator[Refusal]:
    """Yields the reasons why one of `hosts` cannot be part of the cluster that the first of them is to create.

    An earlier run of the same command may have created that cluster, and joined some of the hosts.
    """
    cluster_id = facts.daemon.cluster_id
    if not cluster_id:
        yield from _host_refusals(facts, version)
    elif cluster_id != hosts[0].daemon.cluster_id:
        yield Refusal(f"it is in another cluster ({cluster_id})", "run `orch cluster leave` there")
    elif facts.daemon.version != version:
        why = f"it is in a cluster already, with orch {facts.daemon.version}"
        yield Refusal(why, "connect to that cluster with `orch context create`, and run `orch node upgrade`")
    if sum(each.hostname.casefold() == facts.hostname.casefold() for each in hosts) > 1:
        why = f"another of the hosts is called {facts.hostname} too"
        yield Refusal(why, "rename one with `sudo hostnamectl set-hostname NAME`")


def joining_refusals(facts: HostFacts, version: str, cluster_id: str, nodes: Sequence[Node]) -> Iterator[Refusal]:
    """Yields the reasons why a host cannot be added to the cluster.

    A host that already is a node of this cluster has no such reasons.
    """
    daemon = facts.daemon
    if daemon.cluster_id:
        yield from _membership_refusals(facts, cluster_id, nodes)
        return
    yield from _host_refusals(facts, version)
    if facts.has_membership:
        return
    for node in nodes:
        if node.description.hostname.casefold() == facts.hostname.casefold() and not node.awaits_rejoin:
            advice = (
                f"rename it with hostnamectl; if it was that node, run: orch node rm --rejoin {node.id}; "
                f"if it replaces that node without its data, run: orch node rm --force {node.id}"
            )
            yield Refusal(f"its host name {facts.hostname} belongs to node {node.id}", advice)
    if not facts.manager:
        addresses = ", ".join(node.manager.address for node in nodes if node.manager.address)
        advice = (
            "run `orch node firewall --apply` on the managers; "
            "in a cloud's firewall, allow TCP to that port and to the next one"
        )
        if any(is_private_address(node.description.data_path_address) for node in nodes if is_manager(node)):
            advice += f"; {OUTSIDE_PRIVATE_NETWORK_ADVICE}"
        yield Refusal(f"it cannot connect to a manager ({addresses})", advice)


def may_record_destination(node: Node, *, adds_managers: bool) -> bool:
    """Returns whether ``orch node add`` may store an ssh destination in this node's label.

    An existing label is never overwritten, and a manager is labelled only while managers are being added. An upgrade
    sends the unlock key to the managers' destinations, so a worker must not be able to impersonate a manager.
    """
    return SSH_LABEL not in node.spec.annotations.labels and (adds_managers or not is_manager(node))


def names_node(host: str, node: Node) -> bool:
    """Returns whether the ssh host that an administrator typed matches a node's host name or address.

    A host that was already in the cluster must pass this check before its ssh destination is recorded, because it could
    claim to be any node.
    """
    return host.casefold() in (node.description.hostname.casefold(), node.status.address)


def ssh_destinations(nodes: Sequence[Node], given: Mapping[str, str]) -> dict[str, str]:
    """Returns the ssh destination of each node for an upgrade, by node ID.

    A destination comes from `given`, which is also keyed by node ID, or else from the node's label. A node's name and
    addresses are never used, because a compromised node could choose them.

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
    """Returns the healthy nodes that need an upgrade to `version`, in the order in which to upgrade them.

    The order is the followers, the leader, and then the workers, with two exceptions. Managers that have stopped
    because they cannot read the new schema come before all others, because upgrading them restores fault tolerance.
    This machine's node (`own_id`) comes first among the nodes of its role, because it needs no download.
    """
    stopped = stopped_managers(nodes, info)

    def rank(node: Node) -> tuple[object, ...]:
        is_leader = node.id == info.leader_node_id
        name = natural_key(node.description.hostname)
        return node not in stopped, not is_manager(node), node.id != own_id, is_leader, name

    def is_outdated(node: Node) -> bool:
        return node.description.engine.version != version and not is_newer(node.description.engine.version, version)

    available = (node for node in nodes if node in stopped or not unhealthy_reason(node, info))
    return sorted(filter(is_outdated, available), key=rank)


def upgrade_refusals(
    nodes: Sequence[Node], info: ClusterInfoResponse, version: str, *, skip_down: bool, force: bool
) -> Iterator[Refusal]:
    """Yields the reasons why it is not safe to upgrade the next node of the cluster now.

    `skip_down` tolerates unhealthy nodes, and `force` tolerates losing the quorum while a manager restarts.
    """
    connected = (node for node in nodes if node.description.engine.version)
    if too_old := [node for node in connected if is_newer(PREVIOUS_RELEASE, node.description.engine.version)]:
        why = f"these nodes are older than {PREVIOUS_RELEASE}: {with_versions(too_old)}"
        advice = (
            "remove them if they are lost, or else follow the offline upgrade in the upgrade guide, which keeps all "
            "data but restarts the containers: stop orch on all nodes with `sudo /opt/orch/uninstall.sh --force` (or "
            f"`sudo ORCH_FORCE=yes apt remove orch`), install orch {version} on each, and start it with "
            "`sudo orch-activate`"
        )
        yield Refusal(why, advice)
    stopped = stopped_managers(nodes, info)
    for node in nodes:
        name = node.description.hostname
        running = node.description.engine.version
        if is_manager(node) and is_newer(running, version):
            yield Refusal(f"manager {name} runs {running}, which is newer than {version}", "use that version of orch")
        reason = unhealthy_reason(node, info)
        if reason and node not in stopped and not skip_down:
            yield Refusal(f"{name} is not ready: {reason}", "repair or remove it, or leave it out with --skip-down")
    order = upgrade_order(nodes, info, version)
    restarts_manager = bool(order) and is_manager(order[0]) and order[0] not in stopped
    # A cluster with a single manager cannot be upgraded without an interruption, so it needs no --force.
    has_several_managers = sum(map(is_manager, nodes)) > 1
    interrupts_quorum = restarts_manager and has_several_managers and not info.tolerates
    if interrupts_quorum and not force:
        why = "the cluster would have no quorum while a manager restarts"
        yield Refusal(why, "repair or add a manager, or accept the interruption with --force")


def restart_refusals(before: Node, after: Node) -> Iterator[Refusal]:
    """Yields a reason to stop the cluster's upgrade if a node was marked down while it restarted.

    `before` and `after` are the node before and after its upgrade. The next node may restart just as slowly, and have
    its tasks replaced too.
    """
    if after.status.since_unix_ms != before.status.since_unix_ms:
        why = f"{after.description.hostname} was down during its restart, so its tasks may have been replaced"
        yield Refusal(why, "allow more time with `orch cluster update --dispatcher-heartbeat 30s`, then repeat")
