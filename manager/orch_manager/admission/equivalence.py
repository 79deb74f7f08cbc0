"""Recognises equivalent specs, such as those that ``docker stack deploy`` and ``orch deploy`` build from one file."""

from contextlib import suppress
from operator import attrgetter
from typing import Any, Final

from google.protobuf.message import Message

from orch_manager.state.objects import copy_spec
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.container_settings import capability_name
from orch_model.services.effects import copy_field
from orch_model.services.update_defaults import as_written
from orch_model.volumes.drivers import is_local_driver
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec
from orch_support.units import parse_size_bytes

_CONTAINER_PARTS: Final = ("stop_signal", "cap_add", "cap_drop", "ulimits", "hosts", "mounts", "secrets", "configs")
#: Fields that are compared individually, so that they keep their stored form even if a sibling field changes.
_INNER_PARTS: Final = (*(f"task.container.{name}" for name in _CONTAINER_PARTS), "endpoint.ports", "endpoint.mode")
_TASK_PARTS: Final = ("container", "resources", "restart", "placement", "log_driver", "networks")
_SERVICE_PARTS: Final = ("endpoint", "update", "rollback")


def with_current_spelling(spec: ServiceSpec, current: ServiceSpec) -> ServiceSpec:
    """Returns a copy of a new spec in which every part that is equivalent to the stored spec has the stored form.

    Differences in notation, such as the order of a list or an explicit default, then do not count as changes and do not
    restart tasks.
    """
    if not spec.HasField("inferred"):
        current = as_written(current)
    if spec == current:
        return spec
    new, old = _canonical(spec), _canonical(current)
    result = copy_spec(spec)
    for placement in (new.task.placement, old.task.placement):
        placement.ClearField("team_constraints")  # Admission sets the team's constraints later.
    if new.task.container.image_digest == old.task.container.image_digest:
        for placement in (new.task.placement, old.task.placement):
            if placement.platforms_from_image:
                placement.platforms_from_image = False
                placement.ClearField("platforms")
    for path in _INNER_PARTS:
        value = attrgetter(path)
        if value(spec) != value(current) and value(new) == value(old):
            copy_field(current, result, path)
    for name in _TASK_PARTS:
        if getattr(new.task, name) == getattr(old.task, name):
            copy_field(current.task, result.task, name)
    for name in _SERVICE_PARTS:
        if getattr(new, name) == getattr(old, name):
            copy_field(current, result, name)
    return result


def _canonical(original: ServiceSpec) -> ServiceSpec:
    """Returns a normalised copy of a spec for comparisons: unordered lists are sorted and explicit defaults removed."""
    spec = copy_spec(original)
    _normalise_container(spec.task.container)
    _drop_defaults(spec.task.restart, condition=types.RESTART_CONDITION_ANY)
    _drop_defaults(spec.task.log_driver, name=defaults.LOG_DRIVER)
    if size := spec.task.log_driver.options.get("max-size"):
        with suppress(ValueError):
            spec.task.log_driver.options["max-size"] = str(parse_size_bytes(size))
    for network in spec.task.networks:
        network.aliases[:] = sorted(set(network.aliases))
    _drop_defaults(spec.endpoint, mode=types.ENDPOINT_MODE_VIP)
    for port in spec.endpoint.ports:
        _drop_defaults(port, protocol=types.PORT_PROTOCOL_TCP, mode=types.PUBLISH_MODE_INGRESS)
    spec.endpoint.ports.sort(key=types.PortConfig.SerializeToString)
    for config in (spec.update, spec.rollback):
        _drop_defaults(config, parallelism=defaults.UPDATE_PARALLELISM, failure_action=types.FAILURE_ACTION_PAUSE)
    # The same is not done for `spec.update`, where an explicit stop-first has an effect: it blocks a rebalance.
    _drop_defaults(spec.rollback, order=types.UPDATE_ORDER_STOP_FIRST)
    _drop_empty_messages(spec)
    return spec


def _normalise_container(container: ContainerSpec) -> None:
    if container.image_digest:
        name = container.image.partition("@")[0].removesuffix(":latest")
        container.image = name.removeprefix("docker.io/").removeprefix("library/")
        container.image_digest = container.image_digest.rpartition("@")[2]
    container.stop_signal = container.stop_signal.upper().removeprefix("SIG")
    for capabilities in (container.cap_add, container.cap_drop):
        capabilities[:] = sorted(set(map(capability_name, capabilities)))
    container.ulimits.sort(key=attrgetter("name"))
    container.hosts.sort(key=attrgetter("hostname"))
    for mount in container.mounts:
        mount.target = mount.target.rstrip("/")
        mount.bind.ClearField("create_on_only_node")  # Docker's client does not say which mount syntax the file used.
        if not mount.source:
            mount.volume.labels.pop(NAMESPACE_LABEL, None)
        if is_local_driver(mount.volume.driver.name):
            mount.volume.driver.ClearField("name")
    container.mounts.sort(key=attrgetter("target"))
    for references in (container.secrets, container.configs):
        references.sort(key=attrgetter("file.path"))
        for reference in references:
            _drop_defaults(reference.file, uid="0", gid="0", mode=0o444)


def _drop_defaults(message: Message, **values: object) -> None:
    for name, value in values.items():
        if getattr(message, name) == value:
            message.ClearField(name)


def _drop_empty_messages(message: Any) -> None:
    for field, value in message.ListFields():
        if isinstance(value, Message):
            _drop_empty_messages(value)
            if not value.ByteSize():
                message.ClearField(field.name)
        elif field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for item in value:
                _drop_empty_messages(item)
