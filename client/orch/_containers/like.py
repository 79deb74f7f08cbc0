"""Derives the spec of a one-off container from a service, as ``docker compose run`` does."""

import copy
import posixpath
from collections.abc import Callable, MutableSequence
from operator import attrgetter
from typing import Any

from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.container_settings import SECRETS_DIRECTORY
from orch_proto import defaults
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec, TaskSpec


def spec_like(service: Service, overrides: ServiceSpec) -> ServiceSpec:
    """Returns the spec of a one-off container that has a service's settings, except where `overrides` sets its own."""
    spec = copy.deepcopy(overrides)
    model = service.spec.task
    task = spec.task
    task.standalone.like_service_id = service.id
    # Label the container with the service's stack, so that the stack's registry credentials apply to it.
    if stack := service.spec.annotations.labels.get(NAMESPACE_LABEL):
        spec.annotations.labels[NAMESPACE_LABEL] = stack
    task.container.CopyFrom(_container(model.container, overrides.task.container))
    task.resources.limits.CopyFrom(model.resources.limits)
    task.resources.reservations.generic.extend(model.resources.reservations.generic)
    task.resources.MergeFrom(overrides.task.resources)
    task.placement.CopyFrom(model.placement)
    task.placement.constraints[:] = overrides.task.placement.constraints or model.placement.constraints
    if model.HasField("log_driver") and not task.HasField("log_driver"):
        task.log_driver.CopyFrom(model.log_driver)
    if [each.target for each in task.networks] == [defaults.STANDALONE_NETWORK]:
        _join_networks(task, model)
    elif task.networks:
        task.container.namespaces.network = ""
    return spec


def _container(model: ContainerSpec, overrides: ContainerSpec) -> ContainerSpec:
    """Returns a copy of a service's container spec (`model`) with `overrides` merged in, for a one-off container.

    The service's TTY, standard input, health check, hooks and pull policy are not inherited. Protobuf's `MergeFrom`
    appends to lists, so the list items that an override replaces are removed first.
    """
    container, given = copy.deepcopy(model), copy.deepcopy(overrides)
    for name in ("tty", "open_stdin", "healthcheck", "post_start", "pre_stop", "pull_policy"):
        container.ClearField(name)
    if given.entrypoint_set:
        container.ClearField("entrypoint")
    if given.entrypoint_set or given.args:
        container.ClearField("args")
        container.ClearField("args_set")
    given.ClearField("image")
    if given.pull_policy == "always":
        container.ClearField("image_digest")
    # True is the default of a container's spec, so it must not override the service's setting.
    if given.privileges.allow_new_privileges:
        given.privileges.ClearField("allow_new_privileges")
    replaced = {*(entry.partition("=")[0] for entry in given.env), *(item.variable for item in given.secret_env)}
    container.env[:] = [entry for entry in container.env if entry.partition("=")[0] not in replaced]
    for item in [item for item in container.secret_env if item.variable in replaced]:
        container.secret_env.remove(item)
    _drop_replaced(container.mounts, given.mounts, lambda mount: posixpath.normpath(mount.target))
    _drop_replaced(container.hosts, given.hosts, attrgetter("hostname"))
    _drop_replaced(container.secrets, given.secrets, lambda each: posixpath.join(SECRETS_DIRECTORY, each.file.path))
    if given.device_requests:
        container.ClearField("device_requests")
    container.MergeFrom(given)
    container.dns.nameservers[:] = given.dns.nameservers or model.dns.nameservers
    container.env.sort(key=lambda entry: entry.partition("=")[0])
    container.healthcheck.test[:] = container.healthcheck.test or ["NONE"]
    return container


def _drop_replaced(items: MutableSequence[Any], given: MutableSequence[Any], key: Callable[[Any], str]) -> None:
    replaced = set(map(key, given))
    for item in [item for item in items if key(item) in replaced]:
        items.remove(item)


def _join_networks(task: TaskSpec, model: TaskSpec) -> None:
    """Replaces a one-off container's default network with the networks of the service that it is derived from.

    The service's aliases and addresses are not copied.
    """
    aliases = task.networks.pop().aliases
    for each in model.networks:
        task.networks.add(
            target=each.target,
            aliases=aliases,
            driver_options=each.driver_options,
            interface_name=each.interface_name,
            priority=each.priority,
        )
