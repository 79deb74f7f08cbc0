"""The checks of `orch doctor` for etcd, subnets and routes. Network probes are evaluated in `network_problems`."""

import ipaddress
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, fields

from orch_model.network.features import DIRECT_DRIVERS
from orch_model.network.host_routes import nodes_by_route
from orch_model.status.problem import ClusterProblem, ProblemKind, Severity
from orch_model.status.request_problems import request_problems
from orch_model.status.route_problems import route_problems
from orch_model.status.snapshot import Snapshot
from orch_proto.control_pb2 import DatastoreInfo
from orch_proto.objects_pb2 import Network, Node
from orch_support.text import natural_key


@dataclass(frozen=True, slots=True, kw_only=True)
class Diagnosis(ClusterProblem):
    """A problem that `orch doctor` reports. It may concern several nodes, such as the ends of a broken path."""

    #: What was checked, such as "mtu" or "clock".
    subject: str
    #: The names of the affected objects. `name` has the same names, joined by commas.
    names: tuple[str, ...]
    #: A note is only informational, and does not affect the exit status.
    is_note: bool = False


def diagnosis(
    subject: str,
    names: tuple[str, ...],
    summary: str,
    cause: str,
    advice: str = "",
    *,
    is_note: bool = False,
    kind: ProblemKind = "node",
) -> Diagnosis:
    """Builds an `orch doctor` finding with the severity warning, about one or more objects of the same kind."""
    name = ", ".join(names)
    key = f"{kind}/{name}/{subject}"
    return Diagnosis(
        key, Severity.WARNING, kind, name, summary, cause, advice, subject=subject, names=names, is_note=is_note
    )


def etcd_problems(datastore: DatastoreInfo) -> Iterator[Diagnosis]:
    """Yields an `orch doctor` finding for each issue that the managers have reported about etcd."""
    for each in datastore.findings:
        yield diagnosis(each.subject, tuple(each.managers), each.what, "", each.advice, is_note=each.note)


def btrfs_notes(snapshot: Snapshot) -> Iterator[Diagnosis]:
    """Yields an informational note for each reason why some nodes cannot store volumes on btrfs.

    These are only notes, because btrfs matters only for volumes that ask for snapshots or a standby.
    """
    names: dict[str, list[str]] = {}
    for node in snapshot.nodes.values():
        if node.description.btrfs_problem and node.id not in snapshot.down:
            names.setdefault(node.description.btrfs_problem, []).append(snapshot.node_name(node.id))
    for problem, nodes in names.items():
        summary = "cannot store volumes with snapshots or a standby"
        yield diagnosis("btrfs", tuple(sorted(nodes, key=natural_key)), summary, problem, is_note=True)


def subnet_clashes(networks: Iterable[Network], nodes: Iterable[Node]) -> list[Diagnosis]:
    """Returns a finding for each subnet of a network that overlaps an IP route on the host of some nodes."""
    routes = nodes_by_route(nodes)
    found = []
    for network in sorted(networks, key=lambda each: each.spec.annotations.name):
        if network.spec.driver in DIRECT_DRIVERS:
            continue  # macvlan and ipvlan share the LAN's subnet by design
        for pool in network.ipam.pools:
            subnet = ipaddress.ip_network(pool.subnet)
            found += [
                diagnosis(
                    "subnet",
                    tuple(sorted(names, key=natural_key)),
                    f"subnet {subnet} of network {network.spec.annotations.name} overlaps the route to {route}",
                    f"tasks cannot reach hosts in {route if route.prefixlen > subnet.prefixlen else subnet}",
                    _subnet_advice(network, str(subnet)),
                )
                for route, names in routes.items()
                if route.overlaps(subnet)
            ]
    return found


def _subnet_advice(network: Network, subnet: str) -> str:
    again = "remove its stack and deploy it again" if network.stack_id else "remove the network and create it again"
    is_chosen_by_user = any(pool.subnet == subnet for pool in network.spec.ipam.pools)
    return f"{again} with another subnet" if is_chosen_by_user else f"{again}: the new subnet avoids all routes"


def known_route_problems(snapshot: Snapshot) -> Iterator[Diagnosis]:
    """Yields the problems with HTTP routes that `orch status` reports, converted to `orch doctor` findings.

    Problems that are only consequences of another problem are left out.
    """
    for problem in (*route_problems(snapshot), *request_problems(snapshot)):
        if not problem.caused_by:
            values = {field.name: getattr(problem, field.name) for field in fields(problem)}
            yield Diagnosis(**values, subject="routes", names=(problem.name,))
