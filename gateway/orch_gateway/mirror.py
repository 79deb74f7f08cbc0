"""A cache of the services, tasks, networks and nodes that Docker clients poll, refreshed on demand.

Each refresh is a linearizable read with the client's rights, and transfers only what has changed
(docs/decisions/0039-docker-services.md). `docker.polling` decides when a refresh is needed.
"""

import asyncio
import json
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final

from orch import OrchError
from orch_docker.documents import Json
from orch_gateway.backend import Backend
from orch_model.services import effects
from orch_model.services.pods import pod_revision
from orch_model.services.task_counts import down_nodes
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Task

_EQUAL_VERSIONS: Final = 8
#: Once a client has asked for the tasks of more services than this, as Traefik does, all tasks are mirrored.
_FOLLOWED_SERVICES: Final = 32


@dataclass(frozen=True)
class MirroredState:
    """A snapshot of the cluster objects that one client may see, with caches of their rendered JSON.

    The objects are keyed by ID, oldest first. They are shared between requests, so do not modify them.
    """

    revision: str = ""
    services: Mapping[str, Service] = field(default_factory=dict)
    tasks: Mapping[str, Task] = field(default_factory=dict)
    #: The IDs of the services whose tasks are in `tasks`, because the client asked for them. None means all services.
    followed: frozenset[str] | None = frozenset()
    networks: Mapping[str, Network] = field(default_factory=dict)
    nodes: Mapping[str, Node] = field(default_factory=dict)
    cluster: Cluster = field(default_factory=Cluster)
    #: A cache of the JSON of services and tasks, by ID.
    rendered: dict[str, str] = field(default_factory=dict)
    #: For each service ID, the recent version indexes at which the service had its current spec. An update may name any
    #: of them.
    equal_versions: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    #: A cache of whole response bodies, by path and query.
    responses: dict[str, bytes] = field(default_factory=dict)

    @cached_property
    def tasks_by_service(self) -> dict[str, list[Task]]:
        """The mirrored tasks, grouped by service ID. Standalone containers are not included."""
        grouped: dict[str, list[Task]] = {service_id: [] for service_id in self.services}
        for task in self.tasks.values():
            if task.service_id in grouped:
                grouped[task.service_id].append(task)
        return grouped

    @cached_property
    def down(self) -> dict[str, Node]:
        """The nodes that are down."""
        return down_nodes(self.nodes.values())

    def json_of[Rendered: (Service, Task)](
        self, item: Rendered, convert: Callable[[Rendered, Mapping[str, Network]], Json]
    ) -> str:
        """Returns the JSON of a service or task, calling `convert` only once for each version of the object."""
        if item.id not in self.rendered:
            self.rendered[item.id] = json.dumps(convert(item, self.networks), separators=(",", ":"))
        return self.rendered[item.id]


class Mirror:
    """Holds one client's `MirroredState`, and refreshes it from the manager when it is too old.

    Concurrent requests share one refresh.
    """

    def __init__(self) -> None:
        self._state = MirroredState()
        self._lock = asyncio.Lock()
        #: The monotonic time at which the last successful refresh began.
        self._confirmed_s = -1.0
        self._failure: OrchError | None = None

    def response(self, url: str, since_s: float) -> bytes | None:
        """Returns the cached response for a URL, or None if there is none or it may be stale.

        It may be stale if the last refresh began before the monotonic time `since_s`.
        """
        return self._state.responses.get(url) if self._confirmed_s >= since_s else None

    async def state(self, backend: Backend, since_s: float) -> MirroredState:
        """Returns the mirrored state, refreshed if necessary to include all writes completed by `since_s`.

        `since_s` is a monotonic time.

        Raises:
            OrchError: this node is not a manager, or could not confirm the state with a quorum.
        """
        if self._confirmed_s >= since_s:
            return self._state
        backend.require_manager()
        earlier_failure = self._failure
        async with self._lock:
            if self._confirmed_s < since_s:
                if self._failure and self._failure is not earlier_failure:
                    # Share the error of the refresh that just failed, or each waiting request would time out in turn.
                    raise self._failure
                started_s = time.monotonic()
                try:
                    self._state = await _refreshed(backend, self._state)
                except OrchError as error:
                    self._failure = error
                    raise
                self._confirmed_s = started_s
        return self._state

    async def with_tasks(self, backend: Backend, service_ids: Collection[str]) -> MirroredState:
        """Loads the tasks of these services into the mirror, and returns the state that includes them.

        Later refreshes keep those tasks up to date.
        """
        if self._state.followed is None or self._state.followed.issuperset(service_ids):
            return self._state
        async with self._lock:
            old = self._state
            if old.followed is None or old.followed.issuperset(service_ids):
                return old  # Another request has loaded them meanwhile.
            followed = old.followed.union(service_ids)
            if len(followed) <= _FOLLOWED_SERVICES:
                added = await _tasks(backend, {}, "", followed - old.followed)
                self._state = replace(old, tasks={**old.tasks, **added}, followed=followed, rendered={})
            else:
                self._state = replace(old, tasks=await _tasks(backend, {}, "", None), followed=None, rendered={})
        return self._state


async def _tasks(
    backend: Backend, known: Mapping[str, Task], revision: str, services: frozenset[str] | None
) -> Mapping[str, Task]:
    if services is None:
        return (await backend.client.tasks.refresh(known, revision))[0]
    return (await backend.client.tasks.refresh(known, revision, service=services))[0] if services else {}


async def _refreshed(backend: Backend, old: MirroredState) -> MirroredState:
    # The lists that are read after the services may be newer than `revision`. The next refresh then receives those
    # changes again, which is harmless.
    client = backend.client
    services, revision = await client.services.refresh(old.services, old.revision)
    if revision == old.revision:
        return old
    followed = None if old.followed is None else old.followed.intersection(services)
    tasks, (networks, _), (nodes, _), cluster = await asyncio.gather(
        _tasks(backend, old.tasks, old.revision, followed),
        client.networks.refresh(old.networks, old.revision),
        client.nodes.refresh(old.nodes, old.revision),
        client.cluster.get(stale=True),  # the manager has just confirmed its state
    )
    rendered = {}
    if networks == old.networks:  # The JSON of services and tasks also depends on the networks.
        rendered = {
            key: text
            for key, text in old.rendered.items()
            if services.get(key) is old.services.get(key) and tasks.get(key) is old.tasks.get(key)
        }
    versions = {key: _equal_versions(service, old) for key, service in services.items()}
    return MirroredState(revision, services, tasks, followed, networks, nodes, cluster, rendered, versions)


def _was_edited(old: Service, new: Service) -> bool:
    if pod_revision(old) != pod_revision(new):
        # Ignore changes that come from updating another member of the pod. `docker stack deploy` reads all services
        # first, and its update of one member also writes the other members.
        return not effects.changes(old.spec, new.spec).keys() <= {"task.pod_revision", "update", "rollback"}
    return (old.spec, old.spec_version) != (new.spec, new.spec_version)


def _equal_versions(service: Service, old: MirroredState) -> tuple[int, ...]:
    before = old.services.get(service.id)
    if before is service:
        return old.equal_versions[service.id]
    if before is None or _was_edited(before, service):
        return (service.meta.version_index,)
    return (service.meta.version_index, *old.equal_versions[service.id])[:_EQUAL_VERSIONS]
