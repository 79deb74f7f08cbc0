"""Builds a `StackRelease`, an entry of a stack's history, from the stack's objects as they are stored now."""

from typing import Any, Final

from orch_manager.releases.stack_releases import service_declaration
from orch_manager.state.queries import label_of, name_of
from orch_manager.store.tables import StoreReader
from orch_model.ingress.route_secrets import route_secrets
from orch_model.labels import is_obsolete
from orch_model.services.modes import is_standalone
from orch_model.services.secret_variables import secret_references
from orch_proto.objects_pb2 import Config, Network, Secret, Service, StackRelease, Volume
from orch_proto.specs_pb2 import StackSpec

Part = Service | Network | Secret | Config | Volume
_KINDS: Final[tuple[Any, ...]] = (Service, Network, Secret, Config, Volume)


def snapshot(reader: StoreReader, stack_id: str, name: str) -> StackRelease:
    """Returns a release that describes a stack's stored objects. Its number, author and time are left unset."""
    release = StackRelease(spec=StackSpec(name=name))
    for kind in _KINDS:
        for item in sorted(filter(is_declared, reader.find(kind, stack_id=stack_id)), key=name_of):
            _add(reader, release, item)
    list_externals(release.spec)
    return release


def amend(reader: StoreReader, release: StackRelease, item: Part, *, is_removed: bool) -> None:
    """Updates a release in place to reflect that one object was added, changed or removed."""
    entries = _entries(release, item)
    for index in reversed(range(len(entries))):
        if entries[index].annotations.name == name_of(item):
            del entries[index]
    if isinstance(item, Secret | Config):
        content_ids(release, type(item)).pop(name_of(item), None)
    if not is_removed:
        _add(reader, release, item)
        entries.sort(key=lambda entry: entry.annotations.name)
    list_externals(release.spec)


def content_ids(release: StackRelease, kind: Any) -> Any:
    """Returns the IDs of a release's secrets or configs, by name."""
    return release.secret_ids if kind is Secret else release.config_ids


def is_declared(item: Part) -> bool:
    """Returns whether an object of a stack corresponds to an entry in its stack file.

    Objects that are being removed, superseded secrets and configs, and one-off containers do not.
    """
    if isinstance(item, Service) and item.spec.task.standalone.like_service_id:
        return False  # A one-off command must not create a new release of its stack.
    if isinstance(item, Service | Network):
        return not item.pending_delete
    return isinstance(item, Volume) or not is_obsolete(item)


def declaration(reader: StoreReader, item: Part) -> Any:
    """Returns an object's spec in the form in which a stack's release stores it.

    The data of secrets and configs is omitted.
    """
    if isinstance(item, Network | Volume):
        return item.spec
    if not isinstance(item, Service):
        return type(item.spec)(annotations=item.spec.annotations, templated=item.spec.templated)
    return service_declaration(reader, item)


def _entries(release: StackRelease, item: Part) -> Any:
    return getattr(release.spec, f"{label_of(type(item))}s")


def _add(reader: StoreReader, release: StackRelease, item: Part) -> None:
    if isinstance(item, Service) and is_standalone(item):
        return  # A standalone container with the stack's label is neither deployed nor rolled back.
    if isinstance(item, Service) and item.is_pending_removal:
        return
    _entries(release, item).append(declaration(reader, item))
    if isinstance(item, Secret | Config):
        content_ids(release, type(item))[name_of(item)] = item.id


def list_externals(spec: StackSpec) -> None:
    """Sets a stack spec's external networks, secrets and configs to those that it uses but does not define."""
    tasks = [service.task for service in spec.services]
    used = {
        "networks": {network.target for task in tasks for network in task.networks},
        "secrets": {secret.secret_name for task in tasks for secret in secret_references(task.container)},
        "configs": {config.config_name for task in tasks for config in task.container.configs},
    }
    used["secrets"].update(use.name for item in spec.services for use in route_secrets(item.endpoint.routes))
    for kind, names in used.items():
        defined = {entry.annotations.name for entry in getattr(spec, kind)}
        getattr(spec, f"external_{kind}")[:] = sorted(names - defined)
