"""Remembers what the network process has of each service, and turns changes into small patches. Performs no I/O.

Every patch gives its service a new version and names the one that it applies to. A service whose version in the
network process is not the expected one is sent again in full.
"""

from __future__ import annotations

import itertools
import secrets
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from orch_agent.assignments import AssignedObjects, EndpointRow
from orch_agent.network.desired_state import LocalNode, rows_of, service_on_network, spans_nodes
from orch_agent.packet_client import JsonObject
from orch_model.network.features import DIRECT_DRIVERS
from orch_network import protocol
from orch_proto import dispatcher_pb2 as dispatcher

#: The most tasks in one request. Neither process handles anything else during a request, including DNS queries.
TASKS_PER_PATCH: Final = 100
#: Changed tasks by network ID and task ID, as in `AssignmentDelta.endpoints`.
Rows = dict[tuple[str, str], EndpointRow | None]


@dataclass(slots=True)
class _Sent:
    """A service on one network."""

    #: 0 if it is not known what the network process has.
    version: int = 0
    #: The service without its tasks, and everything besides a task's row that decides what is sent for the task.
    settings: protocol.Service | None = None
    view: object = None
    #: A hash of each task's row, and the data-path address of its node, by task ID.
    tasks: dict[str, tuple[int, str]] = field(default_factory=dict)


class SentServices:
    """The services that were sent to the network process."""

    def __init__(self) -> None:
        #: By service ID and network ID.
        self._sent: dict[str, dict[str, _Sent]] = {}
        #: By service ID, a hash of everything that its requests were derived from.
        self._sources: dict[str, int] = {}
        self._versions = itertools.count(1 + secrets.randbits(62))
        #: The number of tasks on each node, by data-path address.
        self.nodes: Counter[str] = Counter()

    def ids(self) -> set[str]:
        """Returns the IDs of all services."""
        return self._sent.keys() | self._sources.keys()

    def networks(self, service_id: str) -> set[str]:
        """Returns the networks on which a service was last configured. It may have left some since."""
        return set(self._sent.get(service_id, ()))

    def on_nodes(self, addresses: Collection[str]) -> list[str]:
        """Returns the IDs of the services that have tasks on any of these nodes."""
        return [
            service_id
            for service_id, networks in self._sent.items()
            if any(node in addresses for sent in networks.values() for _, node in sent.tasks.values())
        ]

    def remove(self, service_id: str, network_ids: Collection[str]) -> None:
        """Records that a service was removed from some networks."""
        networks = self._sent.get(service_id, {})
        for network_id in networks.keys() & network_ids:
            sent = networks.pop(network_id)
            self._record(sent, dict.fromkeys(sent.tasks), frozenset())
        if not networks:
            self._sent.pop(service_id, None)
            self._sources.pop(service_id, None)

    def doubt(self, service_id: str, network_id: str = "") -> None:
        """Makes a service count as changed. On the given network, it will be sent in full."""
        self._sources.pop(service_id, None)
        if (sent := self._sent.get(service_id, {}).get(network_id)) is not None:
            sent.version = 0

    def compare(self, network_id: str, versions: Mapping[str, int]) -> None:
        """Takes the versions that the network process has on a network, and doubts the services that differ."""
        for service_id, networks in self._sent.items():
            if network_id in networks and networks[network_id].version != (versions.get(service_id) or None):
                self.doubt(service_id, network_id)

    def has_changed(self, service: dispatcher.ServiceEndpoints, assigned: AssignedObjects, node: LocalNode) -> bool:
        """Returns whether anything that concerns a service has changed since the last call."""
        views = [_view(assigned, on.network_id, node) for on in service.networks]
        source = hash((service.SerializeToString(), node, assigned.ingress is None, *views))
        before, self._sources[service.service_id] = self._sources.get(service.service_id), source
        return source != before

    def patches(
        self,
        service: dispatcher.ServiceEndpoints,
        on: dispatcher.ServiceOnNetwork,
        rows: Rows | None,
        assigned: AssignedObjects,
        node: LocalNode,
    ) -> Iterator[JsonObject]:
        """Yields the requests that update a service on a network, and records them as sent.

        ``rows`` are the only ones that have changed, or None if any may have.
        """
        sent = self._sent.setdefault(service.service_id, {}).setdefault(on.network_id, _Sent())
        view = _view(assigned, on.network_id, node)
        spans, is_direct = view or (False, False)
        settings = service_on_network(service, on, (), node, spans=spans)
        base = sent.version if sent.view == (view, node.node_id, node.data_path_address) else 0
        if rows is None or not base:
            given = dict.fromkeys(sent.tasks) | {row.endpoint.task_id: row for row in rows_of(on)}
        else:
            given = {task_id: row for (network_id, task_id), row in rows.items() if network_id == on.network_id}
        changed = self._record(sent, given, node.silent)
        if base and not changed and settings == sent.settings:
            return
        sent.settings, sent.view, sent.version = settings, (view, node.node_id, node.data_path_address), 0
        if view is None:
            return
        added = [row for task_id in (changed if base else given) if (row := given[task_id]) is not None]
        is_whole, kept = not base, set[str]()
        # Tasks are removed last, so that a service which is sent in several requests never lacks any.
        for start in range(0, len(added) or 1, TASKS_PER_PATCH):
            part, is_last = added[start : start + TASKS_PER_PATCH], start + TASKS_PER_PATCH >= len(added)
            patch = service_on_network(service, on, part, node, spans=spans, is_direct=is_direct)
            patch = replace(patch, version=next(self._versions))
            request = {"network_id": on.network_id, "service": protocol.to_json(patch), "base": base}
            if is_whole and is_last:
                request["kept"] = list(kept)
            else:
                request["removed"] = [row.endpoint.task_id for row in part]
                request["removed"] += [task_id for task_id in changed if given[task_id] is None] if is_last else ()
            kept |= patch.task_ids
            base, sent.version = patch.version, patch.version if is_last else 0
            yield request

    def _record(self, sent: _Sent, rows: Mapping[str, EndpointRow | None], silent: frozenset[str]) -> list[str]:
        """Records rows by task ID, and returns the IDs of those that differ from before."""
        changed = []
        for task_id, row in rows.items():
            old, new = sent.tasks.get(task_id), None
            if row is not None:
                address = row.endpoint.data_path_address
                new = (hash((row.endpoint.SerializeToString(), row.is_serving, address in silent)), address)
            if new == old:
                continue
            changed.append(task_id)
            if new is None:
                del sent.tasks[task_id]
            else:
                sent.tasks[task_id] = new
                self.nodes[new[1]] += 1
            if old is not None:
                self.nodes[old[1]] -= 1
                if not self.nodes[old[1]]:
                    del self.nodes[old[1]]
        return changed


def _view(assigned: AssignedObjects, network_id: str, node: LocalNode) -> tuple[bool, bool] | None:
    """Returns whether a network spans nodes and whether it is direct, or None if it is not assigned."""
    network = assigned.networks.get(network_id)
    return None if network is None else (spans_nodes(network, node), network.spec.driver in DIRECT_DRIVERS)
