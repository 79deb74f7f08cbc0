"""Assembles pods by joining each sidecar to the service that its ``network_mode: service:NAME`` refers to."""

from collections import Counter
from collections.abc import Iterable

from orch_compose.syntax.view import MappingView
from orch_model.services.pods import (
    TOO_LARGE,
    count_problem,
    sidecar_problems,
    sidecar_target,
    sidecar_target_problem,
    target_chain,
)
from orch_proto import defaults
from orch_proto.specs_pb2 import ServiceSpec


def join_pods(root: MappingView, stack: str, services: Iterable[ServiceSpec]) -> None:
    """Validates the sidecars of a stack, and adjusts the service specs in place so that they form pods.

    Each sidecar gets the mode and replica count of the pod's main service, and its key becomes a network alias of the
    main service. Its ``depends_on`` entries for the services whose network it joins are dropped.
    """
    specs = {spec.annotations.name: spec for spec in services}
    views = {f"{stack}_{key}": view for key, view in root.named("services")}
    sidecars = [spec for spec in specs.values() if sidecar_target(spec.task)]
    joined: Counter[str] = Counter()
    for spec in sidecars:
        view = views[spec.annotations.name]
        targets = target_chain(spec, specs)
        main = specs.get(targets[-1], spec)  # A missing main service is reported below.
        joined[targets[-1]] += 1
        if joined[targets[-1]] == defaults.POD_SERVICES:
            view.error("network_mode", TOO_LARGE)
        for key, problem in sidecar_problems(spec):
            inner, _, last = key.rpartition(".")
            _within(view, inner).error(last, problem)
        _follow_mode(view, spec, main)
        # Each sidecar task already waits for its target's task in the same pod. Keeping the dependency would make an
        # update wait for all of the target's tasks.
        for dependency in [item for item in spec.depends_on if item.service in targets]:
            spec.depends_on.remove(dependency)
        alias = spec.annotations.name.removeprefix(f"{stack}_")
        for attachment in main.task.networks:
            if alias not in attachment.aliases:
                attachment.aliases.append(alias)
    for spec in sidecars:
        if problem := sidecar_target_problem(spec, specs):
            views[spec.annotations.name].error("network_mode", problem)


def _follow_mode(view: MappingView, spec: ServiceSpec, main: ServiceSpec) -> None:
    """Copies the main service's mode and replica count to a sidecar, unless the file sets the sidecar's own.

    An explicit count that differs from that of a replicated main service is reported as an error.
    """
    deploy = view.view("deploy")
    count_view, count_key = (deploy, "replicas") if deploy.has("replicas") else (view, "scale")
    if count_view.has(count_key):
        if main.mode.HasField("replicated") and spec.mode != main.mode:
            count_view.error(count_key, count_problem(spec))
    elif deploy.text("mode") in (None, main.mode.WhichOneof("mode")):
        spec.mode.CopyFrom(main.mode)


def _within(view: MappingView, path: str) -> MappingView:
    for key in filter(None, path.split(".")):
        view = view.view(key)
    return view
