"""Remembers what the network process has of each service, and turns changes into small patches. Performs no I/O.

A service can have thousands of tasks, and during a deploy they change one by one. So a patch holds only changed tasks.

Every patch gives its service a new version and names the one that it applies to. A service whose version in the
network process is not the expected one is sent again in full.
"""

from __future__ import annotations

import itertools
import secrets
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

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


class _View(NamedTuple):
    """Everything besides a task's row that decides what is sent for the task."""

    spans: bool
    is_direct: bool
    node_id: str
    data_path_address: str


class _SentTask(NamedTuple):
    row_hash: int
    #: The data-path address of its node.
    node: str


@dataclass(slots=True)
class _Sent:
    """A service on one network."""

    #: 0 if it is not known what the network process has.
    version: int = 0
    #: The service without its tasks.
    settings: protocol.Service | None = None
    view: _View | None = None
    #: By task ID.
    tasks: dict[str, _SentTask] = field(default_factory=dict)


class SentServices:
    """The services that were sent to the network process."""

    def __init__(self) -> None:
        #: By service ID and network ID.
        self._sent: dict[str, dict[str, _Sent]] = {}
        #: By service ID, a hash of everything that its requests were derived from.
        self._sources: dict[str, int] = {}
        # A random start keeps these versions apart from those of the agent's previous run.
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
            if any(task.node in addresses for sent in networks.values() for task in sent.tasks.values())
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
            sent = networks.get(network_id)
            if sent is None:
                continue
            if not sent.version or sent.version != versions.get(service_id):
                self.doubt(service_id, network_id)

    def has_changed(self, service: dispatcher.ServiceEndpoints, assigned: AssignedObjects, node: LocalNode) -> bool:
        """Returns whether anything that concerns a service has changed since the last call."""
        views = [_view(assigned, on.network_id, node) for on in service.networks]
        source = hash((service.SerializeToString(), node, assigned.ingress is None, *views))
        before = self._sources.get(service.service_id)
        self._sources[service.service_id] = source
        return source != before

    def patches(
        self,
        service: dispatcher.ServiceEndpoints,
        attachment: dispatcher.ServiceOnNetwork,
        rows: Rows | None,
        assigned: AssignedObjects,
        node: LocalNode,
    ) -> Iterator[JsonObject]:
        """Yields the requests that update a service on a network, and records them as sent.

        ``rows`` are the only ones that have changed, or None if any may have.
        """
        network_id = attachment.network_id
        sent = self._sent.setdefault(service.service_id, {}).setdefault(network_id, _Sent())
        view = _view(assigned, network_id, node)
        settings = service_on_network(service, attachment, (), node, spans=view is not None and view.spans)
        base = sent.version if sent.view == view else 0
        is_whole = not base
        if rows is None or is_whole:
            # A task that was sent and has no row any more gets None.
            given = dict.fromkeys(sent.tasks) | {row.endpoint.task_id: row for row in rows_of(attachment)}
        else:
            given = {task_id: row for (row_network_id, task_id), row in rows.items() if row_network_id == network_id}
        changed = self._record(sent, given, node.silent)
        is_up_to_date = not is_whole and not changed and settings == sent.settings
        if is_up_to_date:
            return
        sent.settings = settings
        sent.view = view
        sent.version = 0  # until the last request, because the caller may give up before it
        if view is None:
            return  # the service has arrived before its network

        to_send = given if is_whole else {task_id: given[task_id] for task_id in changed}
        parts = _split([row for row in to_send.values() if row is not None])
        in_earlier_parts: set[str] = set()
        for part in parts:
            patch = service_on_network(service, attachment, part, node, spans=view.spans, is_direct=view.is_direct)
            patch = replace(patch, version=next(self._versions))
            request = {"network_id": network_id, "service": protocol.to_json(patch), "base": base}
            # A row may add nothing to the patch, as for an unreachable task. Its old entries must still go.
            replaced = [row.endpoint.task_id for row in part]
            # Other tasks are removed last, so that a service which is sent in several requests never lacks any.
            is_last = part is parts[-1]
            if not is_last:
                request["removed"] = replaced
            elif is_whole:
                request["kept"] = list(in_earlier_parts)
            else:
                request["removed"] = replaced + [task_id for task_id, row in to_send.items() if row is None]
            in_earlier_parts |= patch.task_ids
            base = patch.version
            if is_last:
                sent.version = patch.version
            yield request

    def _record(self, sent: _Sent, rows: Mapping[str, EndpointRow | None], silent: frozenset[str]) -> list[str]:
        """Records rows by task ID, and returns the IDs of those that differ from before."""
        changed = []
        for task_id, row in rows.items():
            old = sent.tasks.get(task_id)
            new = None
            if row is not None:
                address = row.endpoint.data_path_address
                new = _SentTask(hash((row.endpoint.SerializeToString(), row.is_serving, address in silent)), address)
            if new == old:
                continue
            changed.append(task_id)
            if new is None:
                del sent.tasks[task_id]
            else:
                sent.tasks[task_id] = new
                self.nodes[new.node] += 1
            if old is not None:
                self.nodes[old.node] -= 1
                if not self.nodes[old.node]:
                    del self.nodes[old.node]
        return changed


def _split(rows: list[EndpointRow]) -> list[list[EndpointRow]]:
    """Returns the rows for each request. Without rows, one request still carries the settings and the removals."""
    if not rows:
        return [[]]
    return [rows[start : start + TASKS_PER_PATCH] for start in range(0, len(rows), TASKS_PER_PATCH)]


def _view(assigned: AssignedObjects, network_id: str, node: LocalNode) -> _View | None:
    """Returns how this node sees a network, or None if it is not assigned."""
    network = assigned.networks.get(network_id)
    if network is None:
        return None
    is_direct = network.spec.driver in DIRECT_DRIVERS
    return _View(spans_nodes(network, node), is_direct, node.node_id, node.data_path_address)
