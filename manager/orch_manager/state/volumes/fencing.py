"""Finds the volumes with automatic failover whose tasks could keep serving although they are fenced.

A node fences each pod that mounts a volume with `failover`. That only silences the pod if none of its members has a
privilege that bypasses the fence, and if it shares no mount with a pod that is not fenced. Unix sockets and pipes work
through any shared mount, even if one side mounts it read-only. See decision 120.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.tables import StoreReader
from orch_model.access.fences import fence_bypass
from orch_model.access.privileges import normal_path, paths_overlap
from orch_model.access.task_access import is_api_socket
from orch_model.services.modes import mention
from orch_model.services.releases import serving_specs
from orch_model.services.revisions import without_new_revision
from orch_model.templates.placeholders import NodeFacts, expand
from orch_model.volumes.anonymous import creator_key
from orch_model.volumes.policies import name_shape
from orch_proto.objects_pb2 import Service, Task, Volume
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME


@dataclass(frozen=True, slots=True)
class _Mount:
    """A service's mount of a named volume or a host path, which other services could mount too."""

    service: Service
    #: The volume's name or the host path, with placeholders expanded for the first replica.
    source: str
    is_bind: bool = False
    is_templated: bool = False
    read_only: bool = False


def unfenceable_volumes(reader: StoreReader, services: Iterable[Service] | None = None) -> dict[str, str]:
    """Returns the Volume objects with `failover` whose tasks cannot be fenced, as {name: reason}.

    Args:
        reader: the cluster state.
        services: the services to consider. By default, every revision that may have tasks.
    """
    if not any(record.spec.HasField("failover") for record in reader.find(Volume, btrfs=True)):
        return {}
    pods = _Pods(reader, _all_revisions(reader) if services is None else services)
    found: dict[str, str] = {}
    seen: set[str] = set()
    for first in sorted(pods.leased.keys()):
        if first not in seen:
            linked, why = pods.linked_to(first)
            seen.update(linked)
            if why:
                found.update((volume, why) for pod in linked for volume in pods.leased[pod])
    return found


class _Pods:
    """The services and mounts of each pod, by the ID of its main service. A service alone counts as a pod."""

    def __init__(self, reader: StoreReader, services: Iterable[Service]) -> None:
        self._reader = reader
        self._pod_ids: dict[str, str] = {}
        self._members: defaultdict[str, list[Service]] = defaultdict(list)
        self._mounts: defaultdict[str, list[_Mount]] = defaultdict(list)
        self._binds: list[_Mount] = []
        self._volumes_by_shape: defaultdict[str, list[_Mount]] = defaultdict(list)
        #: The names of the Volume objects with `failover` that each pod mounts. Only these pods are fenced.
        self.leased: dict[str, set[str]] = {}
        for service in services:
            self._members[self._pod_of(service)].append(service)
            for mount in _mounts(reader, service):
                self._add(mount)

    def _pod_of(self, service: Service) -> str:
        if service.id not in self._pod_ids:
            pod = pod_services(self._reader, service)
            self._pod_ids.update((member.id, pod[0].id) for member in pod)
        return self._pod_ids[service.id]

    def _add(self, mount: _Mount) -> None:
        pod = self._pod_of(mount.service)
        self._mounts[pod].append(mount)
        if mount.is_bind:
            self._binds.append(mount)
            return
        self._volumes_by_shape[name_shape(mount.source)].append(mount)
        policies = policies_of(self._reader, mount.source)
        if policies.HasField("failover"):
            self.leased.setdefault(pod, set()).add(policies.annotations.name)

    def linked_to(self, first: str) -> tuple[list[str], str]:
        """Returns a fenced pod with all the fenced pods that shared mounts link to it, and how one could keep serving.

        They stand or fall together: a pod that cannot be fenced gets no lease, so it would serve for the others too.
        """
        linked, seen = [first], {first}
        reasons: list[str] = []
        for pod in linked:  # The list grows during the loop.
            reasons.extend(_bypasses(self._members[pod]))
            for mount in self._mounts[pod]:
                for other in self._sharing(mount):
                    other_pod = self._pod_of(other.service)
                    if other_pod not in self.leased:
                        reasons.append(_describe(mount, other))
                    elif other_pod not in seen:
                        seen.add(other_pod)
                        linked.append(other_pod)
        return linked, min(reasons, default="")

    def _sharing(self, mount: _Mount) -> list[_Mount]:
        """Returns the mounts of the same files. Two read-only mounts do not count, as neither can create a socket."""
        if mount.is_bind:
            same = [other for other in self._binds if paths_overlap(mount.source, other.source)]
        else:
            # These names differ at most in their numbers, and a placeholder may stand for any slot's number.
            similar = self._volumes_by_shape[name_shape(mount.source)]
            same = [each for each in similar if mount.source == each.source or mount.is_templated or each.is_templated]
        return [other for other in same if not (mount.read_only and other.read_only)]


def _all_revisions(reader: StoreReader) -> Iterator[Service]:
    for service in reader.all(Service):
        yield service
        if len(serving_specs(service)) > 1:
            yield without_new_revision(service)


def _mounts(reader: StoreReader, service: Service) -> Iterator[_Mount]:
    """Yields a service's shareable mounts, and the creator's mount of a borrowed anonymous volume."""
    mounts = service.spec.task.container.mounts
    has_placeholders = any("{{" in mount.source for mount in mounts)
    task = task_states.new_task(service, 1, task_id=service.id, now_ms=0) if has_placeholders else Task()
    for mount in mounts:
        source = expand(mount.source, task, NodeFacts("", ""))
        if mount.type == MOUNT_TYPE_BIND and not is_api_socket(mount):
            yield _Mount(service, normal_path(source), is_bind=True, read_only=mount.read_only)
        elif mount.type == MOUNT_TYPE_VOLUME and source:
            yield _Mount(service, source, is_templated=source != mount.source, read_only=mount.read_only)
            # With `--volumes-from`, a container names an anonymous volume, which its creator's spec does not name.
            if key := creator_key(source):
                creating_task = reader.get(Task, key)
                if creator := reader.get(Service, creating_task.service_id if creating_task else key):
                    yield _Mount(creator, source)


def _bypasses(services: Iterable[Service]) -> Iterator[str]:
    for service in services:
        if how := fence_bypass(service.spec.task.container):
            yield f"{mention(service.spec)} {how}, so it could not be fenced"


def _describe(mount: _Mount, other: _Mount) -> str:
    shared = f"the host path {mount.source}" if mount.is_bind else f"volume {mount.source}"
    return (
        f"{mention(other.service.spec)} shares {shared} with {mention(mount.service.spec)}, "
        "and could serve through it without being fenced"
    )
