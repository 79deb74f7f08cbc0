"""Enforces referential integrity: objects in use cannot be deleted, and removed objects cannot be referenced."""

from collections.abc import Iterator

from orch_manager.authorization.ownership import HIDDEN_SERVICE, is_name_visible
from orch_manager.objects.nodes import removal_problem
from orch_manager.stacks import pruning
from orch_manager.state import task_states
from orch_manager.state.objects import kept_secret_ids, missing_references, used_ids
from orch_manager.state.queries import label_of, name_of
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import is_standalone
from orch_model.services.releases import serving_specs
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import NotFound


def check_not_removed(reader: StoreReader, spec: ServiceSpec, old: Service, what: str) -> None:
    """Checks that the networks, secrets and configs that a service's new spec starts to use still exist.

    References that the stored service `old` already has are not checked.

    Raises:
        NotFound: a network, secret or config has been deleted or is marked for deletion.
    """
    for object_id in sorted(used_ids(spec) - used_ids(old.spec) - kept_secret_ids(old)):
        item = reader.get(Network, object_id) or reader.get(Secret, object_id) or reader.get(Config, object_id)
        if item is None:
            raise NotFound(what, f"{', '.join(missing_references(reader, spec))} no longer exists")
        if pruning.is_marked(item):
            raise NotFound(what, f"{label_of(type(item))} {name_of(item)} has been removed", "create it again")


def _specs_in_use(reader: StoreReader) -> Iterator[tuple[str, ServiceSpec]]:
    """Yields (service name, spec) for each revision of each service that tasks are still created from."""
    for service in reader.all(Service):
        for spec in serving_specs(service):
            yield name_of(service), spec


def dependent_services(reader: StoreReader, item: Network | Secret | Config) -> set[str]:
    """Returns the names of the services that use an object, including those that are being removed."""
    names = {name for name, spec in _specs_in_use(reader) if item.id in used_ids(spec)}
    names |= {name_of(service) for service in reader.all(Service) if item.id in kept_secret_ids(service)}
    if isinstance(item, Network):
        names |= {task.service_name for task in reader.all(Task) if item.id in task_states.networks_of(task)}
    return names


def _used_by(reader: StoreReader, names: set[str]) -> str:
    hidden = {name for name in names if not is_name_visible(reader, Service, name)}
    names = names - hidden
    containers = {name for name in names if any(map(is_standalone, reader.find(Service, name=name)))}
    phrases = []
    for noun, group in (("service", names - containers), ("container", containers)):
        if group:
            plural = "s" if len(group) > 1 else ""
            phrases.append(f"{noun}{plural} {', '.join(sorted(group))}")
    if hidden:
        phrases.append(HIDDEN_SERVICE)
    return f"it is used by {' and '.join(phrases)}" if phrases else ""


def removal_obstacle(reader: StoreReader, item: StoreObject, *, force: bool) -> str:  # noqa: PLR0911 - one return per kind
    """Returns why an object cannot be removed, or an empty string."""
    if isinstance(item, Node):
        refused = removal_problem(item, force=force)
        return refused[0] if refused else ""
    if isinstance(item, Service):
        return ""
    if isinstance(item, Network) and item.spec.ingress:
        return "it is used by the services without networks, and disappears with the last of them"
    if isinstance(item, (Network, Secret, Config)):
        removed = {name_of(service) for service in reader.all(Service) if service.pending_delete}
        return _used_by(reader, dependent_services(reader, item) - removed)
    if isinstance(item, Volume):
        mounts = ((name, mount) for name, spec in _specs_in_use(reader) for mount in spec.task.container.mounts)
        return _used_by(reader, {name for name, mount in mounts if mount.source == item.spec.annotations.name})
    if isinstance(item, Stack):
        return "stacks are removed with orch stack rm"
    if isinstance(item, Task):
        return "tasks cannot be removed directly: scale or remove the service"
    return "it cannot be removed this way"
