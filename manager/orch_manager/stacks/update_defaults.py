"""Decides which services of a deploy get ``start-first`` and ``rollback`` by default (decision 117).

A service qualifies if it takes traffic, listens on a port, and writes to no volume or bind mount. That must hold for
the tasks that are replaced as well as for the new ones. A pod qualifies as a whole, and its main service gets the
settings, because they govern the pod's rollout.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from orch_manager.admission.equivalence import with_current_spelling
from orch_manager.releases.pod_revisions import Member, group_pods
from orch_manager.state.objects import copy_spec
from orch_manager.state.pods import pod_services
from orch_manager.store.tables import StoreReader
from orch_model.services import effects
from orch_model.services.exclusive_resources import exclusive_resources, written_mounts
from orch_model.services.modes import JOB_MODES, routes_to_tasks
from orch_model.services.readiness import known_ports
from orch_model.services.revisions import has_fallback, is_stable
from orch_model.services.update_defaults import KEYS, add_inferred, remove_inferred
from orch_model.volumes.anonymous import mount_path
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec

#: The paths in the ``VOLUME`` instructions of images, by pinned digest. An image that is missing could not be read.
#: A plan also has those of the images that are yet to be built, by name.
type ImageVolumes = Mapping[str, Sequence[str]]


def infer_update_settings(
    reader: StoreReader, members: Sequence[Member], volumes: ImageVolumes, unbuilt: Collection[str]
) -> dict[str, str]:
    """Adds the safe defaults to the admitted specs of a deploy, which have only the settings that the user wrote.

    The settings are inferred only for a new revision. Any other service keeps its stored settings, so that deploying an
    unchanged file changes nothing.

    Returns:
        By name, why each service that takes traffic must stop first, unless its file sets the order. This includes the
        unchanged services whose image is in `unbuilt`, because a plan does not build, and the build may change them.
    """
    needed = needed_services(member.spec for member in members)
    reasons: dict[str, str] = {}
    for pod in group_pods({member.spec.annotations.name: member for member in members}):
        for spec, current in pod[1:]:
            if current is not None and effects.is_same_task_spec(current.spec, spec):
                _keep_stored_defaults(spec, current.spec)
        spec, current = pod[0]
        has_traffic = any(takes_traffic(member.spec, needed) for member in pod)
        if current is not None and effects.is_same_task_spec(current.spec, spec):
            if has_traffic and spec.task.container.image in unbuilt:
                reasons |= _infer_for_traffic(copy_spec(spec), _disqualification(reader, pod, volumes))
            if current.spec.HasField("inferred"):
                add_inferred(spec, qualifies=current.spec.inferred.qualifies)
            _keep_stored_defaults(spec, current.spec)
        elif has_traffic:
            reasons |= _infer_for_traffic(spec, _disqualification(reader, pod, volumes))
        else:
            add_inferred(spec, qualifies=False)
    return reasons


def _infer_for_traffic(spec: ServiceSpec, disqualification: str) -> dict[str, str]:
    """Adds the defaults to a service that takes traffic. If it must stop first, returns the reason under its name."""
    add_inferred(spec, qualifies=not disqualification)
    if spec.update.order:
        return {}
    return {spec.annotations.name: disqualification or f"it uses {exclusive_resources(spec)[0]}"}


def review_inferred_settings(spec: ServiceSpec, stored: ServiceSpec, volumes: ImageVolumes) -> None:
    """Edits the new spec of a single service, so that it keeps what a deploy has inferred only while that is safe.

    Such an update, as from ``docker service update``, never makes a service qualify. A client that leaves out an
    inferred setting, as ``docker stack deploy`` does, gets Swarm's defaults.
    """
    is_left_out = any(getattr(stored.inferred, key.flag) and not key.get(spec) for key in KEYS)
    remove_inferred(spec)
    if stored.HasField("inferred") and not is_left_out:
        may_have_data = not effects.is_same_task_spec(stored, spec) and written_data(spec.task.container, volumes)
        add_inferred(spec, qualifies=stored.inferred.qualifies and not may_have_data)


def needed_services(specs: Iterable[ServiceSpec]) -> set[str]:
    """Returns the names of the services in any `depends_on`, except those that are only expected to complete."""
    finishes = types.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY
    return {each.service for spec in specs for each in spec.depends_on if each.condition != finishes}


def takes_traffic(spec: ServiceSpec, needed: Collection[str]) -> bool:
    """Returns whether a service has a route or a published port, or is one of the `needed_services`."""
    if spec.mode.WhichOneof("mode") in JOB_MODES or spec.task.HasField("standalone"):
        return False
    return routes_to_tasks(spec) or bool(spec.endpoint.ports) or spec.annotations.name in needed


def outgoing_containers(reader: StoreReader, main: Service) -> Iterator[ContainerSpec]:
    """Yields the containers that a pod's new revision could overlap with, and that no earlier deploy has checked."""
    if main.spec.inferred.qualifies:
        return
    for service in pod_services(reader, main):
        yield service.spec.task.container
        if service.HasField("previous") and not is_stable(service):
            yield service.previous.spec.task.container


def written_data(container: ContainerSpec, volumes: ImageVolumes) -> str:
    """Returns why a container may be stateful, such as "writes to volume data", or "" if it is stateless."""
    if mounts := written_mounts(container):
        kind = "volume " if mounts[0].type == types.MOUNT_TYPE_VOLUME else ""
        return f"writes to {kind}{mounts[0].source or mounts[0].target}"
    if not container.image_digest.startswith("sha256:") and "@" not in container.image_digest:
        return ""  # This is a plan's placeholder for an image that is not built or resolved yet.
    if container.image_digest not in volumes:
        return f"may write to a VOLUME of the image {container.image}, which could not be read"
    # A tmpfs or a read-only mount at the same path takes the place of the image's volume.
    mounted = {mount_path(mount.target) for mount in container.mounts}
    declared = sorted(set(map(mount_path, volumes[container.image_digest])) - mounted)
    return f"writes to VOLUME {declared[0]} of the image {container.image}" if declared else ""


def _disqualification(reader: StoreReader, pod: Sequence[Member], volumes: ImageVolumes) -> str:
    """Returns why a service or pod that takes traffic does not get the safe defaults, or "" if it does."""
    main = pod[0]
    for member in pod:
        subject = "it" if member is main else f"its sidecar {member.spec.annotations.name}"
        if why := written_data(member.spec.task.container, volumes):
            return f"{subject} {why}"
        if member is not main and member.spec.update.order == types.UPDATE_ORDER_STOP_FIRST:
            return f"{subject} has order: stop-first"
        if member is not main and (resources := exclusive_resources(member.spec)):
            return f"{subject} uses {resources[0]}"
    if main.current is not None:
        for container in outgoing_containers(reader, main.current):
            if why := written_data(container, volumes):
                return f"the revision that it replaces {why}"
    return "" if _listens(reader, main) else "it is not known to listen on a TCP port"


def _listens(reader: StoreReader, main: Member) -> bool:
    """Returns whether the stable revision of a service or pod listens on a TCP port.

    If that is not known, as in a first deploy, only a route counts. A published port does not, because workers often
    share the ``ports`` of a server, or publish a port for a debugger.
    """
    if (service := main.current) is not None:
        stable = service.previous if has_fallback(service) else service
        listening = known_ports(stable, reader.find(Task, service_id=service.id))
        if listening is not None:
            return bool(listening.ports)
    return routes_to_tasks(main.spec)


def _keep_stored_defaults(spec: ServiceSpec, stored: ServiceSpec) -> None:
    """Keeps Swarm's defaults where the stored spec spells them out, so that leaving them out is not a change.

    Docker's clients store them for every ``update_config``, and the specs that orch 0.2.0 stored have them too.
    """
    for key in KEYS:
        if key.get(stored) == key.swarm_default and not key.get(spec):
            key.set(spec, key.swarm_default)
    respelled = with_current_spelling(spec, stored)
    if respelled is not spec:
        effects.copy_field(respelled, spec, "update")
        effects.copy_field(respelled, spec, "rollback")
