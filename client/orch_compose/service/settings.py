"""Parses a service's ``x-orch`` settings, and the service labels that are equivalent to them.

The settings are defined by the table in `orch_model.x_orch_settings`.
"""

from orch_compose.syntax.view import MappingView
from orch_model.access.task_access import socket_access
from orch_model.services.schedules import schedule_problems
from orch_model.x_orch_settings import SETTINGS, ignored_labels, old_labels
from orch_model.x_orch_syntax import Syntax
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import RESTART_CONDITION_NONE


def read_settings(service: MappingView, spec: ServiceSpec) -> None:
    """Applies a service's ``x-orch`` settings to `spec`, which must already have the standard Compose attributes.

    If a setting's key is missing, its equivalent label in ``deploy.labels`` applies instead, so that a file means the
    same whether orch or Docker's client deploys it. Keys that have their own parser, such as ``routes``, are read
    elsewhere.
    """
    extension = service.view("x-orch")
    labels = spec.annotations.labels
    for warning in ignored_labels(spec):
        service.warn("", warning)
    for old in old_labels(spec):
        (service if old.is_on_container else service.view("deploy")).pair_error("labels", old.name, old.problem)
    for name, setting in SETTINGS.items():
        # Skip a setting that needs a different service mode, because `read_mode` has already reported it.
        if isinstance(setting.syntax, Syntax) and not setting.missing_mode(spec):
            setting.store(spec, setting.syntax.read(extension, name))
        label = setting.label
        if label in labels and not extension.has(name):
            try:
                setting.set_from_text(spec, labels[label])
            except ValueError as error:
                service.view("deploy").pair_error("labels", label, str(error))
    _check_docker_api(extension, spec)
    if spec.HasField("schedule"):
        _check_schedule(service, spec)


def _check_docker_api(extension: MappingView, spec: ServiceSpec) -> None:
    for key in ("docker_api", "docker_api_team"):
        if extension.has(key) and socket_access(spec.task.container) is None:
            hint = "add /var/run/docker.sock:/var/run/docker.sock to its volumes"
            extension.warn(key, "has no effect", "the service does not mount the Docker socket", hint)


def _check_schedule(service: MappingView, spec: ServiceSpec) -> None:
    extension = service.view("x-orch")
    deploy = service.view("deploy")
    for key, problem in schedule_problems(spec):
        if extension.view("schedule").has(key):
            extension.view("schedule").error(key, problem)
        elif extension.has("schedule"):
            extension.error("schedule", problem)
        else:
            deploy.pair_error("labels", SETTINGS["schedule"].label, problem)
    policy = spec.task.restart
    retries_forever = policy.condition != RESTART_CONDITION_NONE and not policy.max_attempts
    if deploy.has("restart_policy") and retries_forever:
        deploy.warn("restart_policy", "it has no effect", "a scheduled job has no endless retries", "add max_attempts")
