"""Remembers the services that were sent to the network process, and turns their changes into small patches.

A service can have thousands of tasks, and during a deploy they change one by one, so a patch contains only the changed
tasks. A "row" is one task's endpoint on one network. This module performs no I/O.

Every patch gives its service a new version number, and names the version that it applies to. If the network process has
a different version of a service than expected, the service is sent again in full.
"""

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
#: The changed rows by (network ID, task ID), as in `AssignmentDelta.endpoints`. None stands for a removed task.
type Rows = dict[tuple[str, str], EndpointRow | None]


class _View(NamedTuple):
    """The properties of a network and of this node that affect what is sent for each task on the network.

    If they change, the service's tasks on that network are all sent again.
    """

    spans: bool
    is_direct: bool
    node_id: str
    data_path_address: str


class _SentTask(NamedTuple):
    row_hash: int
    #: The data-path address of the task's node.
    node: str


@dataclass(slots=True)
class _Sent:
    """What was last sent to the network process about one service on one network."""

    #: The version of the service that the network process has, or 0 if that is unknown.
    version: int = 0
    #: The service without its tasks.
    settings: protocol.Service | None = None
    view: _View | None = None
    #: The tasks that were sent, by task ID.
    tasks: dict[str, _SentTask] = field(default_factory=dict)


class SentServices:
    """Remembers what the network process has of each service, so that only the differences need to be sent."""

    def __init__(self) -> None:
        #: What was sent, by service ID and network ID.
        self._sent: dict[str, dict[str, _Sent]] = {}
        #: By service ID, a hash of all inputs from which the service's requests were derived.
        self._sources: dict[str, int] = {}
        # A random start keeps these versions apart from those of the agent's previous run.
        self._versions = itertools.count(1 + secrets.randbits(62))
        #: The number of tasks on each node, by data-path address.
        self.nodes: Counter[str] = Counter()
        #: The addresses in `nodes` whose nodes the leader has marked down.
        self.down_nodes: set[str] = set()

    def ids(self) -> set[str]:
        """Returns the IDs of all services that are recorded here."""
        return self._sent.keys() | self._sources.keys()

    def networks(self, service_id: str) -> set[str]:
        """Returns the IDs of the networks on which a service was last sent. It may have left some of them since."""
        return set(self._sent.get(service_id, ()))

    def on_nodes(self, addresses: Collection[str]) -> list[str]:
        """Returns the IDs of the services that have tasks on any of the nodes with these data-path addresses."""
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

    def invalidate(self, service_id: str, network_id: str = "") -> None:
        """Invalidates the cached state of a service, so that the next `has_changed` returns True.

        If `network_id` is given, the service's next patch on that network also contains all its tasks.
        """
        self._sources.pop(service_id, None)
        if (sent := self._sent.get(service_id, {}).get(network_id)) is not None:
            sent.version = 0

    def compare(self, network_id: str, versions: Mapping[str, int]) -> None:
        """Invalidates each service whose version on a network differs from the version in the network process.

        `versions` has the network process's versions by service ID. The invalidated services are sent again in full.
        """
        for service_id, networks in self._sent.items():
            sent = networks.get(network_id)
            if sent is None:
                continue
            if not sent.version or sent.version != versions.get(service_id):
                self.invalidate(service_id, network_id)

    def has_changed(self, service: dispatcher.ServiceEndpoints, assigned: AssignedObjects, node: LocalNode) -> bool:
        """Returns whether a service, or a network or node setting that affects it, has changed since the last call."""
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
        """Yields the patch requests that update a service on one network, and records them as sent.

        ``rows`` has the only tasks that have changed, or is None if any task may have. Each patch has at most
        `TASKS_PER_PATCH` tasks.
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
        sent.version = 0  # The version stays unknown until the last request, because the caller may stop before that.
        if view is None:
            return  # the service has arrived before its network

        to_send = given if is_whole else {task_id: given[task_id] for task_id in changed}
        parts = _split([row for row in to_send.values() if row is not None])
        in_earlier_parts: set[str] = set()
        for part in parts:
            patch = service_on_network(service, attachment, part, node, spans=view.spans, is_direct=view.is_direct)
            patch = replace(patch, version=next(self._versions))
            request = {"network_id": network_id, "service": protocol.to_json(patch), "base": base}
            # A row may add nothing to the patch, as for an unreachable task. The task's old entries must still be
            # removed.
            replaced = [row.endpoint.task_id for row in part]
            # Other tasks are removed by the last request, so that a service which is sent in several requests is never
            # missing tasks in between.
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
        """Records a service's task rows as sent, and returns the IDs of the tasks that were added, changed or removed.

        `rows` is keyed by task ID, with None for a removed task. The task counts in `nodes` are updated too.
        """
        changed = []
        for task_id, row in rows.items():
            old = sent.tasks.get(task_id)
            new = None
            if row is not None:
                address = row.endpoint.data_path_address
                new = _SentTask(hash((row.endpoint.SerializeToString(), row.is_serving, address in silent)), address)
                if row.endpoint.node_is_down:
                    self.down_nodes.add(address)
                else:
                    self.down_nodes.discard(address)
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
                    self.down_nodes.discard(old.node)
        return changed


def _split(rows: list[EndpointRow]) -> list[tuple[EndpointRow, ...]]:
    """Splits task rows into chunks of `TASKS_PER_PATCH`, one for each patch request.

    Without rows, there is one empty chunk, because a request must still carry the settings and the removals.
    """
    if not rows:
        return [()]
    return list(itertools.batched(rows, TASKS_PER_PATCH, strict=False))


def _view(assigned: AssignedObjects, network_id: str, node: LocalNode) -> _View | None:
    """Returns the `_View` of a network from this node, or None if the network is not assigned to the node."""
    network = assigned.networks.get(network_id)
    if network is None:
        return None
    is_direct = network.spec.driver in DIRECT_DRIVERS
    return _View(spans_nodes(network, node), is_direct, node.node_id, node.data_path_address)
