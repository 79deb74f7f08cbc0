"""Reports the networks that lack encryption or IPv6 although their nodes need it, and the nodes without WireGuard."""

from collections.abc import Iterable, Iterator
from shlex import quote

from orch_model.labels import NAMESPACE_LABEL
from orch_model.network.new_networks import WIREGUARD_ADVICE, node_names
from orch_model.status.problem import ClusterProblem, Severity, sentence
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import Network, Node


def unsuitable_network_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a warning for each network and node that the manager has listed as unsuitable."""
    for node_id in snapshot.info.nodes_needing_wireguard:
        name = snapshot.node_name(node_id)
        yield ClusterProblem(
            f"node/{node_id}/wireguard",
            Severity.WARNING,
            "node",
            name,
            "cannot encrypt, so new networks are unencrypted, and encrypted networks do not reach this node",
            "it has no WireGuard, which the cluster needs because nodes use public addresses",
            sentence(f"on that host, {WIREGUARD_ADVICE}"),
            f"orch node inspect {quote(name)}",
        )
    for entry in snapshot.info.unsuitable_networks:
        if entry.public_node_ids:
            yield _unencrypted(snapshot, entry.network, _names(snapshot, entry.public_node_ids))
        if entry.ipv6_only_node_ids:
            yield _ipv4_only(entry.network, _names(snapshot, entry.ipv6_only_node_ids))


def _names(snapshot: Snapshot, node_ids: Iterable[str]) -> str:
    return node_names(snapshot.nodes.get(key) or Node(id=key) for key in node_ids)


def _unencrypted(snapshot: Snapshot, network: Network, nodes: str) -> ClusterProblem:
    advice = f"{_replacement_advice(network)} New networks are encrypted."
    if network.stack_id:
        advice += ' To accept unencrypted traffic instead, deploy with `encrypted: "false"` in its `driver_opts`.'
    if snapshot.info.nodes_needing_wireguard:
        advice = f"First install WireGuard on {_names(snapshot, snapshot.info.nodes_needing_wireguard)}. {advice}"
    cause = f"it carries traffic to or from the public address of {nodes}"
    return _problem(network, "encryption", "crosses a public network unencrypted", cause, advice)


def _ipv4_only(network: Network, nodes: str) -> ClusterProblem:
    advice = f"{_replacement_advice(network)} New networks get IPv6."
    if network.stack_id:
        advice += " If its tasks need not connect out, deploy it with `enable_ipv6: false` instead."
    summary = f"has no IPv6, so its tasks on {nodes} cannot connect out"
    return _problem(network, "ipv6", summary, f"there is no IPv4 default route on {nodes}", advice)


def _replacement_advice(network: Network) -> str:
    """Returns how to replace a network, whose encryption and IP versions cannot change."""
    if network.spec.ingress:
        return (
            "Services that name no network use this one. Give each of them a network of its own: "
            "`orch network create NAME`, then `orch service update --network-add NAME SERVICE`."
        )
    if stack := _stack_name(network):
        return f"Run `orch stack rm {stack}`, which keeps the volumes, and deploy the stack again."
    name = network.spec.annotations.name
    return f"Remove its services and containers, run `orch network rm {name}`, and create them all again."


def _stack_name(network: Network) -> str:
    return network.spec.annotations.labels.get(NAMESPACE_LABEL, "")


def _problem(network: Network, topic: str, summary: str, cause: str, advice: str) -> ClusterProblem:
    name = network.spec.annotations.name
    command = f"orch network inspect --pretty {quote(name)}"
    key = f"network/{network.id}/{topic}"
    return ClusterProblem(
        key, Severity.WARNING, "network", name, summary, cause, advice, command, stack=_stack_name(network)
    )
