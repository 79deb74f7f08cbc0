"""Assembles a ``ServiceSpec`` from the attributes of a service."""

from typing import Final

from orch_compose.project import Project
from orch_compose.service.build import read_build
from orch_compose.service.container import read_container, read_log_driver
from orch_compose.service.deploy import read_mode, read_placement, read_restart, read_update
from orch_compose.service.healthcheck import read_port_check
from orch_compose.service.namespaces import read_user_namespace
from orch_compose.service.networks import read_attachments
from orch_compose.service.ports import read_endpoint
from orch_compose.service.relations import Relations
from orch_compose.service.resources import read_resources
from orch_compose.service.routes import complete_label_routes, read_routes
from orch_compose.service.settings import read_settings
from orch_compose.syntax.nodes import MapNode
from orch_compose.syntax.view import MappingView
from orch_model.builds.spec import Build
from orch_model.images.references import image_reference_problem
from orch_model.ingress.rules import mismatches
from orch_model.labels import IMAGE_LABEL
from orch_model.request_limits.check import Violation, violations
from orch_model.service_names import service_name_problem
from orch_model.x_orch_settings import SETTINGS
from orch_proto.specs_pb2 import ServiceSpec, TaskSpec
from orch_proto.types_pb2 import (
    DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY,
    DEPENDENCY_CONDITION_HEALTHY,
    DEPENDENCY_CONDITION_STARTED,
    RESTART_CONDITION_ON_FAILURE,
    Annotations,
    Dependency,
    RestartPolicy,
)

_CONDITIONS: Final = {
    "service_started": DEPENDENCY_CONDITION_STARTED,
    "service_healthy": DEPENDENCY_CONDITION_HEALTHY,
    "service_completed_successfully": DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY,
}
_LEGACY_KEYS: Final = {
    "deploy.replicas": "scale",
    "deploy.resources.limits.cpus": "cpus",
    "deploy.resources.limits.memory": "mem_limit",
    "deploy.resources.limits.pids": "pids_limit",
    "deploy.resources.reservations.memory": "mem_reservation",
}


def read_service(
    key: str, view: MappingView, root: MappingView, project: Project, relations: Relations
) -> tuple[ServiceSpec, Build | None]:
    """Converts the service `key` of a stack file into (its spec, its image build or None).

    Errors are added to the report, and the result must not be used if there are any.
    """
    earlier_problems = len(view.report.problems)
    _check_key(key, view, project)
    deploy = view.view("deploy")
    extension = view.view("x-orch")
    build, image = _image(key, view, root, project)
    container = read_container(view, key, image, project)
    aliases = [*view.unique_strings("container_name"), *relations.aliases.get(key, ())]
    task = TaskSpec(
        container=container,
        resources=read_resources(view, deploy),
        restart=read_restart(view, deploy) or _default_restart_policy(key, relations),
        placement=read_placement(view, deploy),
        networks=read_attachments(view, key, project, aliases),
        log_driver=read_log_driver(view.view("logging")),
    )
    labels = {**deploy.label_pairs("labels"), IMAGE_LABEL: image}
    spec = ServiceSpec(
        annotations=Annotations(name=f"{project.stack}_{key}", labels=project.labels(labels)),
        task=task,
        mode=read_mode(view, deploy),
        update=read_update(deploy.view("update_config"), rollback=False),
        rollback=read_update(deploy.view("rollback_config"), rollback=True),
        endpoint=read_endpoint(view, deploy, project),
        depends_on=_dependencies(key, view, root, project, relations),
    )
    spec.endpoint.routes.extend(read_routes(view, spec.endpoint.ports, project))
    read_settings(view, spec)
    complete_label_routes(view, spec.endpoint.routes, project)
    spec.task.container.namespaces.user = read_user_namespace(view, spec.task.container)
    read_port_check(view, spec)
    if len(view.report.problems) == earlier_problems:
        for setting, problem in mismatches(spec):
            extension.error(setting, problem)
        for violation in violations(spec):
            _report(view, violation)
    return spec, build


def _report(view: MappingView, violation: Violation) -> None:
    """Reports a value that exceeds the managers' request limits, at the closest matching key in the stack file."""
    key = violation.key
    if key.startswith("x-orch.routes") and not view.view("x-orch").has("routes"):
        why = f"{key.removeprefix('x-orch.')} {violation.reason}"
        view.view("deploy").pair_error("labels", SETTINGS["routes"].label, why)
        return
    if view.has(_LEGACY_KEYS.get(key, "")):
        key = _LEGACY_KEYS[key]
    first, *rest = key.partition("[")[0].split(".")
    while rest and view.view(first).has(rest[0]):
        view = view.view(first)
        first = rest.pop(0)
    is_at_the_key = not rest and "[" not in key
    subject = "it" if is_at_the_key else key
    view.error(first if view.has(first) else "", f"{subject} {violation.reason}")


def _check_key(key: str, view: MappingView, project: Project) -> None:
    if problem := service_name_problem(f"{project.stack}_{key}", project.stack):
        view.error("", f"{key!r} is not a valid service name", *problem)


# ---- image and build ---------------------------------------------------------------------------------


def _image(key: str, view: MappingView, root: MappingView, project: Project) -> tuple[Build | None, str]:
    image = view.text("image")
    node = view.get("build")
    if image is None and node is None:
        scalar = view.scalar("image")
        if scalar is not None and not scalar.text:
            view.error("image", "the value is empty")
        elif not view.has("image"):
            view.error("", "neither image nor build is given", "a service needs an image to run", "add image: name:tag")
        return None, ""
    if image is not None and (problem := image_reference_problem(image)):
        view.error("image", f"{image!r} is not a valid image reference", problem)
    if node is None:
        return None, image or ""
    name = image or f"{project.stack}_{key}:latest"
    return read_build(view, name, root, project), name


# ---- names and dependencies --------------------------------------------------------------------------


def _dependencies(
    key: str, view: MappingView, root: MappingView, project: Project, relations: Relations
) -> list[Dependency]:
    services = root.view("services").node.entries
    result = []
    for name, table in view.named("depends_on"):
        condition = table.choice("condition", tuple(_CONDITIONS)) or "service_started"
        required = table.boolean("required") is not False
        if (key, name) in relations.ignored_dependencies:
            continue
        if condition == "service_healthy" and not _has_healthcheck(services.get(name)):
            view.report.warn(
                table.mark("condition"),
                table.path,
                f"{name} has no health check in the file",
                "the condition requires the image to define one",
            )
        result.append(
            Dependency(
                service=f"{project.stack}_{name}",
                condition=_CONDITIONS[condition],
                required=required,
                restart=table.boolean("restart") or False,
            )
        )
    return sorted(result, key=lambda dependency: dependency.service)


def _default_restart_policy(key: str, relations: Relations) -> RestartPolicy | None:
    """Returns the restart policy for a service that sets none, or None to use orch's default.

    The policy is on-failure if another service waits for this service to complete, so that it is not restarted after it
    succeeds.
    """
    return RestartPolicy(condition=RESTART_CONDITION_ON_FAILURE) if key in relations.awaited else None


def _has_healthcheck(node: object) -> bool:
    if not isinstance(node, MapNode):
        return False
    return isinstance(node.entries.get("healthcheck"), MapNode) or _has_healthcheck(node.entries.get("x-orch"))
